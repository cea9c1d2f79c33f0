package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/peercache/peercache"
)

// A SourceScript describes the data source behind cacheMixed and cacheLoads,
// and the options with which these caches shield it. The zero value is a source
// that has every key and never lags, and caches without any of the options.
type SourceScript struct {
	// Tagged makes most loaded values carry tags.
	Tagged bool
	// NotFoundPercent is the share of loads that return ErrNotFound.
	NotFoundPercent int
	// Lag is how far the source lags behind writes. A load that starts within
	// Lag after a write of its key has read the data from before the write. The
	// caches use Lag as their Options.SourceLag.
	Lag time.Duration
	// Batched gives the caches a LoadMany instead of a Load.
	Batched bool
	// PerCall gives the caches no loader. Clients call GetOrLoad and GetManyOrLoad.
	PerCall bool
	// ShortWait, if not zero, is the LoadTimeout of cacheMixed. It requires PerCall.
	ShortWait time.Duration
	// Hurried is set if some reads have the fault loadHurried.
	Hurried bool
	// ListsNotFound makes the callers' functions return errNoRows for a missing key. It
	// requires PerCall.
	ListsNotFound bool
	// TwoReleases makes every other node use another type for cacheMixed.
	TwoReleases bool
	// WrapsNotFound makes the error of an outage wrap ErrNotFound. It requires
	// Batched.
	WrapsNotFound bool

	// The remaining fields are the options of the same names.
	TTL, NegativeTTL, RefreshAfter           time.Duration
	StaleIfError, StaleTimeout, ErrorBackoff time.Duration
	LoadTimeout                              time.Duration
	TTLJitter                                float64
}

// apply sets the options of a cache that has a loader.
func (s *SourceScript) apply(o *peercache.Options[string], l *loader) {
	switch {
	case s.PerCall:
		o.Errors = []error{errNoRows}
		o.LoadTTL = func(_, value string) time.Duration {
			if strings.HasPrefix(value, privatePrefix) {
				return -1
			}
			return 0
		}
	case s.Batched:
		o.LoadMany = l.loadMany
	default:
		o.Load = l.load
	}
	o.TTL = s.TTL
	o.NegativeTTL = s.NegativeTTL
	o.TTLJitter = s.TTLJitter
	o.RefreshAfter = s.RefreshAfter
	o.StaleIfError = s.StaleIfError
	o.StaleTimeout = s.StaleTimeout
	o.ErrorBackoff = s.ErrorBackoff
	o.SourceLag = s.Lag
	o.LoadTimeout = s.loadTimeout(l.name)
	if s.Tagged {
		// cacheStore has no TagsFor, so there Update must keep the tags by itself.
		o.TagsFor = func(_, value string) []string { return strings.Split(tagsOf(unpad(value)), "") }
	}
}

// loadTimeout returns the Options.LoadTimeout of a cache.
func (s *SourceScript) loadTimeout(cache string) time.Duration {
	if s.ShortWait != 0 && cache == cacheMixed {
		return s.ShortWait
	}
	return s.LoadTimeout
}

// shortest returns the lowest value to which TTLJitter can reduce a TTL.
func (s *SourceScript) shortest(ttl time.Duration) time.Duration {
	return time.Duration(float64(ttl) * (1 - s.TTLJitter))
}

// tagSets lists the sets of tags that a value can have. Each letter is a tag.
var tagSets = []string{"", "a", "a", "b", "ab"}

// withTags returns a value that names its own tags, so that the checker can
// tell from any value which calls of DeleteTag remove it.
func withTags(value, tags string) string {
	if tags == "" {
		return value
	}
	return value + "#" + tags
}

// tagsOf returns the tags that withTags has added to a value.
func tagsOf(value string) string {
	_, tags, _ := strings.Cut(value, "#")
	return tags
}

// layers lists the key prefixes of a chain of derived values. The loader of
// page/N reads fragment/N from the same cache, and its loader reads row/N.
var layers = []string{"row", "fragment", "page"}

// inputKey returns the key that the loader of key reads, or "" if there is none.
func inputKey(key string) string {
	layer, number, _ := strings.Cut(key, "/")
	if i := slices.Index(layers, layer); i > 0 {
		return layers[i-1] + "/" + number
	}
	return ""
}

// withInput returns a derived value that names the value from which it was built
// and has the same tags, such as "L7<L5<L2#a".
func withInput(value, input string) string {
	value, _, _ = strings.Cut(value, "#")
	return value + "<" + input
}

// inputOf returns the input that withInput has added to a value.
func inputOf(value string) string {
	_, input, _ := strings.Cut(value, "<")
	return input
}

// badKey is the key that makes a whole batch fail after a FailKey step.
const badKey = "bad"

// An outage is a period in which loads fail. Times are relative to the start of
// the run.
type outage struct {
	from, until time.Duration
	hangs       bool // whether loads block until they are canceled
	partial     bool // whether only the batches that include badKey fail
}

// errSourceDown is the loader's error during an outage.
var errSourceDown = errors.New("source is down")

// startOutage executes a FailSource, HangSource or FailKey step.
func (w *World) startOutage(s Step) {
	w.mu.Lock()
	defer w.mu.Unlock()
	now := time.Since(w.startTime)
	w.faults.outages = append(w.faults.outages, outage{now, now + s.Time, s.Action == HangSource, s.Action == FailKey})
}

// A loader loads the keys of one cache on one node.
type loader struct {
	w       *World
	m       *member
	name    string
	created chan struct{} // closed once cache is set; a peer may request a load earlier
	cache   *peercache.Cache[string]
	// fault and requested are set for the function of one call; see Op.
	fault     LoadFault
	requested *Instant
}

// load implements Options.Load.
func (l *loader) load(ctx context.Context, key string) (string, error) {
	op := l.run(ctx, []string{key})[0]
	return l.w.pad(op.Value), op.Err
}

// loadMany implements Options.LoadMany.
func (l *loader) loadMany(ctx context.Context, keys []string) (map[string]string, error) {
	values := make(map[string]string)
	for _, op := range l.run(ctx, keys) {
		if op.Outcome != Done {
			return nil, op.Err
		}
		if !op.isNotFound() {
			values[op.Key] = l.w.pad(op.Value)
		}
	}
	return values, nil
}

// run produces a unique value or an error for each key after a random delay, and
// records the loads in the history. If one key fails, all keys fail.
func (l *loader) run(ctx context.Context, keys []string) (ops []*Op) {
	w := l.w
	var duration time.Duration
	w.mu.Lock()
	for _, key := range keys {
		op := &Op{Client: -1, Node: l.m.number, Kind: Load, Cache: l.name, Key: key, Call: w.nowLocked(l.m)}
		op.Fault = l.fault
		op.Requested = l.requested
		op.BatchSize = len(keys)
		op.MayBeDirect = w.mayBeDirectLocked(l.m, op)
		ops = append(ops, op)
		duration = w.planLoadLocked(op, keys)
	}
	w.mu.Unlock()
	inputs, inputErr := l.readInputs(ctx, keys)
	if errors.Is(inputErr, peercache.ErrLoadCycle) {
		w.violate("false load cycle", "n%d loading %v: %v", l.m.number, keys, inputErr)
	}
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	w.awaitResumed(l.m, ctx.Done())
	canceled := ctx.Err()
	w.mu.Lock()
	for _, op := range ops {
		switch input := inputKey(op.Key); {
		case canceled != nil:
			op.Outcome = Unknown
			op.Err = canceled
		case inputErr != nil:
			op.Outcome = NoEffect
			op.Err = inputErr
			op.Value = ""
		case input != "" && op.Value != "":
			op.Value = withInput(op.Value, unpad(inputs[input]))
		}
		if op.Outcome == NoEffect {
			w.noteFailureLocked(l.m, op)
		}
		op.Return = w.nowLocked(l.m)
	}
	w.mu.Unlock()
	w.history.add(ops...)
	return ops
}

// readInputs reads the values from which the given keys are derived, if any.
func (l *loader) readInputs(ctx context.Context, keys []string) (map[string]string, error) {
	var inputs []string
	for _, key := range keys {
		if input := inputKey(key); input != "" {
			inputs = append(inputs, input)
		}
	}
	if len(inputs) == 0 {
		return nil, nil
	}
	defer l.w.beginRead(ctx, l.m, l.name, inputs)()
	if l.w.script.Source.PerCall {
		return l.cache.GetManyOrLoad(ctx, inputs, l.loadMany)
	}
	<-l.created
	if len(inputs) > 1 || l.m.number%2 == 1 { // Half of the nodes always use GetMany.
		return l.cache.GetMany(ctx, inputs)
	}
	value, err := l.cache.Get(ctx, inputs[0])
	return map[string]string{inputs[0]: value}, err
}

// planLoadLocked sets the result that the load op has unless it is canceled, and
// returns its duration. batch holds all keys of the loader call.
func (w *World) planLoadLocked(op *Op, batch []string) (duration time.Duration) {
	if w.script.MaxLoadTime > 0 {
		duration = time.Duration(w.random.Int64N(int64(w.script.MaxLoadTime)))
	}
	source := &w.script.Source
	fails := func(o outage) bool { return op.Call.At < o.until && (!o.partial || slices.Contains(batch, badKey)) }
	switch i := slices.IndexFunc(w.faults.outages, fails); {
	case i >= 0:
		op.Outcome = NoEffect
		op.Err = errSourceDown
		if source.WrapsNotFound {
			op.Err = fmt.Errorf("%w: %w", errSourceDown, peercache.ErrNotFound)
		}
		if w.faults.outages[i].hangs {
			return time.Hour
		}
	case source.NotFoundPercent > 0 && w.random.IntN(100) < source.NotFoundPercent:
		op.Err = peercache.ErrNotFound
	default:
		w.loads++
		op.Value = fmt.Sprint("L", w.loads)
		if source.Tagged {
			op.Value = withTags(op.Value, tagSets[w.random.IntN(len(tagSets))])
		}
	}
	return duration
}
