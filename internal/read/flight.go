package read

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime/pprof"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/callback"
	"github.com/peercache/peercache/internal/codec"
	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/peer"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/replication"
	"github.com/peercache/peercache/internal/ring"
	"github.com/peercache/peercache/internal/store"
	"github.com/peercache/peercache/internal/version"
	"github.com/peercache/peercache/tracing"
)

// A Result is what a flight ends with.
type Result struct {
	Entry   protocol.Entry
	Found   bool          // entry is a value; else the key is absent
	Own     bool          // this node held it
	Loaded  bool          // no member held it
	Decoded any           // the value, when this process loaded it
	TTL     time.Duration // that its loader gave it then, as in [protocol.Loaded]
	Err     error
	Spent   time.Duration // on loads that came to nothing; see loadClock
}

// flightKey names what a flight loads. It holds the space, which keeps its id then.
type flightKey struct {
	space *store.Space
	key   string
}

// A flight is one load under way and all callers that wait for it.
type flight struct {
	key  flightKey
	id   uint64
	base version.Version // what the loaded value follows
	v    version.Version // when the load began; that of the one which shares its value
	turn chan struct{}   // holds a token while no goroutine runs the load
	done chan struct{}   // closed when result is set
	keep bool            // the result is to be kept

	result Result // constant after done

	mu       sync.Mutex
	waiting  int                // guarded by mu
	left     bool               // guarded by mu: no caller waits, and none may join any more
	cancel   context.CancelFunc // guarded by mu; ends the load; nil: not run here
	detached bool               // guarded by mu: a write came meanwhile
	begun    bool               // guarded by mu: the other members were asked, and the loader is being called
	ended    bool               // guarded by mu
	owed     *replication.Item  // guarded by mu; what was loaded here for another first owner, which has yet to get it
	needed   bool               // guarded by mu; another load waits for it
	place    *callback.Place    // guarded by mu; that the load waits for, or has; nil: none yet
	lent     *borrower          // guarded by mu; the request to which the load is lent; nil: none
}

// flights are the loads under way on this node, by key.
type flights struct {
	mu     sync.Mutex
	byKey  map[flightKey]*flight // guarded by mu; those that can be joined
	byID   map[uint64]*flight    // guarded by mu; all that have not ended
	lastID uint64                // guarded by mu

	joinable atomic.Int64 // how many are in byKey, or are about to be; changed with mu held
}

func newFlights() *flights {
	return &flights{byKey: make(map[flightKey]*flight), byID: make(map[uint64]*flight)}
}

// join returns the flight of a key, which the caller leaves later; begin sets
// up a new one.
func (fs *flights) join(key flightKey, begin func(*flight)) *flight {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if f := fs.findLocked(key); f != nil {
		return f
	}
	fs.lastID++
	f := &flight{key: key, id: fs.lastID, turn: make(chan struct{}, 1), done: make(chan struct{}), waiting: 1}
	f.turn <- struct{}{}
	fs.joinable.Store(int64(len(fs.byKey) + 1)) // before begin looks at what is held: see detach
	begin(f)
	fs.byKey[key], fs.byID[f.id] = f, f
	return f
}

// find returns the flight of a key, which the caller leaves later; nil: there is none.
func (fs *flights) find(key flightKey) *flight {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.findLocked(key)
}

func (fs *flights) findLocked(key flightKey) *flight {
	if f := fs.byKey[key]; f != nil && f.enter() {
		return f
	}
	return nil
}

// hurry has the load go first if the caller with the context ctx is one itself.
func (f *flight) hurry(ctx context.Context) {
	if peer.ChainOf(ctx) == nil {
		return
	}
	f.mu.Lock()
	f.needed = true
	place := f.place
	f.mu.Unlock()
	place.Hurry()
}

// waitsFor notes the place that the load waits for.
func (f *flight) waitsFor(place *callback.Place) {
	f.mu.Lock()
	f.place = place
	needed := f.needed
	f.mu.Unlock()
	if needed {
		place.Hurry()
	}
}

func (f *flight) begins() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.begun = true
}

func (f *flight) hasBegun() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.begun
}

// lendTo notes the request to which the load is lent.
func (f *flight) lendTo(to *borrower) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.lent = to
}

// lendAgain lends the load to a request if it was lent to an earlier one of the same member. A member asks for a
// key once at a time for itself, so the earlier one is void: its connection broke, though that may not be known here yet.
func (f *flight) lendAgain(to *borrower) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ended || to == nil || to.member == 0 || f.lent == nil || f.lent.member != to.member {
		return false
	}
	f.lent = to
	return true
}

// takeBack ends a loan, unless the load was lent again since: the next caller runs the load, or borrows it.
func (f *flight) takeBack(from *borrower) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.lent == from {
		f.lent = nil
		f.turn <- struct{}{}
	}
}

func (f *flight) enter() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.left {
		return false
	}
	f.waiting++
	return true
}

// againTime is how long a load goes on for a caller after its connection broke: until then
// the caller has made another one, and asks again.
const againTime = 2 * time.Second

// leave ends the wait of a caller with the context ctx. When all callers have left the load is
// stopped.
func (fs *flights) leave(ctx context.Context, f *flight) {
	if mux.Broke(ctx) {
		time.AfterFunc(againTime, func() { fs.leaveNow(f) })
	} else {
		fs.leaveNow(f)
	}
}

func (fs *flights) leaveNow(f *flight) {
	f.mu.Lock()
	f.waiting--
	last := f.waiting == 0
	cancel := f.cancel
	f.left = f.left || last
	f.mu.Unlock()
	if last {
		fs.remove(f)
		if cancel != nil {
			cancel()
		}
	}
}

// remove keeps f from being joined, and forgets it once it has ended or no caller waits.
func (fs *flights) remove(f *flight) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if fs.byKey[f.key] == f {
		fs.deleteLocked(f.key)
	}
	delete(fs.byID, f.id)
}

func (fs *flights) deleteLocked(key flightKey) {
	delete(fs.byKey, key)
	fs.joinable.Store(int64(len(fs.byKey)))
}

// detach keeps the flights of a key that was written from being joined and
// their results from being kept: they may have read the value before.
func (fs *flights) detach(key flightKey) {
	if fs.joinable.Load() == 0 {
		return // one that begins now finds the write in the store
	}
	fs.mu.Lock()
	f := fs.byKey[key]
	if f != nil {
		fs.deleteLocked(key)
	}
	fs.mu.Unlock()
	if f != nil {
		f.detach()
	}
}

// detachSpace is detach for all keys that pick names.
func (fs *flights) detachSpace(space *store.Space, pick func(key string) bool) {
	fs.mu.Lock()
	var detached []*flight
	for key, f := range fs.byKey {
		if key.space == space && pick(key.key) {
			fs.deleteLocked(key)
			detached = append(detached, f)
		}
	}
	fs.mu.Unlock()
	for _, f := range detached {
		f.detach()
	}
}

func (f *flight) detach() {
	f.mu.Lock()
	f.detached = true
	f.mu.Unlock()
}

// lent returns the flight that was lent under an id, if it goes on.
func (fs *flights) lent(id uint64) *flight {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.byID[id]
}

// end sets the result and wakes all callers that wait. Only the first call counts.
func (fs *flights) end(f *flight, r Result) {
	f.mu.Lock()
	if f.ended {
		f.mu.Unlock()
		return
	}
	f.ended, f.left = true, true
	f.result = r
	f.mu.Unlock()
	fs.remove(f)
	close(f.done)
}

// mayKeep reports whether the result may be kept: no write came meanwhile.
func (f *flight) mayKeep() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.keep && !f.detached
}

// runs notes how to stop the load, unless all callers have left already.
func (f *flight) runs(cancel context.CancelFunc) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.left {
		return false
	}
	f.cancel = cancel
	return true
}

// wanted reports whether a caller waits for the flight.
func (f *flight) wanted() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return !f.left
}

var errAllLeft = errors.New("peercache: nobody waits for this load")

var errStillLoads = errors.New("an earlier load of the key has not returned")

// guard calls a loader in a goroutine of its own, so that one that panics,
// ends its goroutine or does not heed its context wedges no key. key is one that it
// loads, for the log.
func guard[T any](ctx context.Context, rd *Reader, sp *store.Space, key string, load func() T) (v T, err error) {
	if rd.local.Life.Err() != nil {
		return v, protocol.ErrClosed
	}
	ended := callback.Call(rd.local.Hosts, callback.Func{Name: "the loader", Cache: sp.Name}, load, func(p *callback.PanicError) { rd.LogPanic(sp, key, p) })
	o, ok := callback.Await(ctx, ended, callback.ReturnGrace)
	switch {
	case !ok:
		return v, ctx.Err()
	case o.Panicked != nil:
		return v, o.Panicked
	default:
		return o.V, nil
	}
}

// callLoader runs a space's loader with its bound, when no load of the key
// stands in the way. f is the flight that it is for, which knows what was written;
// nil: none does.
func (rd *Reader) callLoader(ctx context.Context, face *store.Face, sp *store.Space, key string, f *flight) protocol.Loaded {
	k := flightKey{sp, key}
	ctx, cancel := context.WithTimeout(ctx, face.Timeout)
	defer cancel()
	mine, shared, err := rd.loadings.enter(ctx, sp, k, face.Timeout, f)
	if err != nil {
		return protocol.Loaded{Err: &protocol.LoadError{Member: rd.local.Name, Err: fmt.Errorf("%w: %w", errStillLoads, err)}}
	} else if mine == nil {
		return shared
	}
	place, err := rd.takePlace(ctx, face, sp, f)
	if err != nil {
		l := protocol.Loaded{Err: err}
		rd.loadings.leave(k, mine, face.Timeout, l)
		return rd.judgeLoad(sp, l, nil)
	}
	sp.Count.Loads.Add(1)
	l, err := guard(ctx, rd, sp, key, func() protocol.Loaded {
		l := protocol.Loaded{Err: callback.ErrGoexit}
		defer func() {
			place.Free()
			rd.loadings.leave(k, mine, face.Timeout, l)
		}()
		if !face.Loads.Enter() {
			l.Err = errDropped
			return l
		}
		defer face.Loads.Leave()
		defer rd.calling(sp, 1)()
		ctx, end := rd.local.Trace(ctx, tracing.Span{Op: "load", Cache: sp.Name, Key: key, Keys: 1})
		defer func() { end(l.Err) }()
		labelled(peer.UnderLoad(ctx, place, sp.Keyspace, key), sp, func(ctx context.Context) { l = face.Load(ctx, key) })
		return l
	})
	if err == protocol.ErrClosed {
		rd.loadings.leave(k, mine, face.Timeout, protocol.Loaded{Err: err}) // it may not even have begun
	}
	rd.freeLater(place, face, err)
	return rd.judgeLoad(sp, l, err)
}

// labelled calls a loader with labels that profiles have: the cache's name, and that of the peer that
// asked, if one did.
func labelled(ctx context.Context, sp *store.Space, load func(ctx context.Context)) {
	pprof.Do(ctx, pprof.Labels("cache", sp.Name, "op", "load"), load)
}

// calling notes that a loader is called for some keys. The function that it returns notes that the
// loader has returned, and how long that took.
func (rd *Reader) calling(sp *store.Space, keys int64) (returned func()) {
	began := rd.local.Clock.Elapsed()
	sp.Count.Loading.Add(keys)
	return func() {
		sp.Count.Loading.Add(-keys)
		t := sp.Times.Load()
		t.Add(&t.Loads, rd.local.Clock.Elapsed()-began, keys)
	}
}

// takePlace waits until a call of a loader may begin, where the program bounds how many run. loads
// are those that it is for; some may be nil.
func (rd *Reader) takePlace(ctx context.Context, face *store.Face, sp *store.Space, loads ...*flight) (*callback.Place, error) {
	place := callback.NewPlace(ctx, face.Places, rd.Places)
	if place.Try() {
		return place, nil
	}
	sp.Count.LoadsQueued.Add(1)
	sp.Count.LoadsWaiting.Add(1)
	defer sp.Count.LoadsWaiting.Add(-1)
	if peer.ChainOf(ctx) != nil {
		place.Hurry()
	}
	for _, f := range loads {
		if f != nil {
			f.waitsFor(place)
		}
	}
	if err := place.Take(); err != nil {
		return nil, fmt.Errorf("%w: as many loads run as MaxLoads allows", err)
	}
	return place, nil
}

// freeLater gives the place of a call to others after a while, if the call has failed: one that
// never returns must not keep it for ever.
func (rd *Reader) freeLater(place *callback.Place, face *store.Face, failure error) {
	if place != nil && failure != nil {
		time.AfterFunc(max(mostLoadPause, face.Timeout), place.Free)
	}
}

// judgeLoad counts a load, and tells where it failed.
func (rd *Reader) judgeLoad(sp *store.Space, l protocol.Loaded, failure error) protocol.Loaded {
	if failure != nil {
		l = protocol.Loaded{Err: failure}
	}
	switch {
	case l.Err != nil:
		sp.Count.LoadErrors.Add(1)
		l.Err = &protocol.LoadError{Member: rd.local.Name, Err: l.Err}
	case l.Absent:
		sp.Count.LoadsAbsent.Add(1)
	default:
		sp.Count.LoadsOK.Add(1)
	}
	return l
}

// LogPanic logs a panic under a load of a key.
func (rd *Reader) LogPanic(sp *store.Space, key string, p *callback.PanicError) {
	rd.local.Log.Error("panic in a loader", "cache", sp.Name, "key", codec.ClipKey(key), p.Attrs())
}

// entryOfLoad makes the entry that a load's outcome is kept as. ok is false
// when it is not to be kept.
func (rd *Reader) entryOfLoad(l protocol.Loaded, o version.Order) (e protocol.Entry, ok bool) {
	e = protocol.Entry{Order: o, Tag: l.Tag, Value: l.Value}
	if l.Absent {
		e.Flags, e.Value = protocol.FlagNegative, nil
		ok = l.Ttl > 0
	} else {
		ok = l.Ttl >= 0
	}
	now, end := rd.local.Clock.Elapsed(), time.Duration(0)
	if l.Ttl > 0 {
		end = now + min(l.Ttl, protocol.MaxTTL)
	}
	e.Lives(now, end, l.Idle)
	return e, ok
}

// bringOwed brings what was loaded here to the members that have become the first owners of its
// keys. The callers of the loads ask these next: without it they would load it again.
func (rd *Reader) bringOwed(loaded ...*flight) {
	var items []replication.Item
	for _, f := range loaded {
		f.mu.Lock()
		if f.owed != nil {
			items = append(items, *f.owed)
			f.owed = nil
		}
		f.mu.Unlock()
	}
	if len(items) > 0 {
		rd.replicator.Now(items)
	}
}

// callLoaderMany is callLoader for the keys of several flights, whatever loads of
// them run. It is ctx that bounds it. Every key is in the result.
func (rd *Reader) callLoaderMany(ctx context.Context, face *store.Face, sp *store.Space, keys []string, fs map[string]*flight) map[string]protocol.Loaded {
	place, failure := rd.takePlace(ctx, face, sp, slices.Collect(maps.Values(fs))...)
	if failure != nil {
		return rd.judgeLoads(sp, keys, nil, failure)
	}
	sp.Count.Loads.Add(int64(len(keys)))
	running := make([]*loading, len(keys))
	for i, key := range keys {
		running[i] = rd.loadings.add(flightKey{sp, key}, fs[key])
	}
	leave := func(loads map[string]protocol.Loaded, err error) {
		for i, key := range keys {
			l, ok := loads[key]
			if !ok {
				l.Err = err
			}
			rd.loadings.leave(flightKey{sp, key}, running[i], face.Timeout, l)
		}
	}
	loads, failure := guard(ctx, rd, sp, keys[0], func() (loads map[string]protocol.Loaded) {
		defer func() {
			place.Free()
			leave(loads, callback.ErrGoexit)
		}()
		if !face.Loads.Enter() {
			return refused(keys)
		}
		defer face.Loads.Leave()
		defer rd.calling(sp, int64(len(keys)))()
		ctx, end := rd.local.Trace(ctx, tracing.Span{Op: "load", Cache: sp.Name, Key: keys[0], Keys: len(keys)})
		defer func() { end(firstError(keys, loads)) }()
		labelled(peer.UnderLoad(ctx, place, sp.Keyspace, keys...), sp, func(ctx context.Context) { loads = face.LoadMany(ctx, keys) })
		return loads
	})
	if failure == protocol.ErrClosed {
		leave(nil, failure) // it may not even have begun
	}
	rd.freeLater(place, face, failure)
	return rd.judgeLoads(sp, keys, loads, failure)
}

func (rd *Reader) judgeLoads(sp *store.Space, keys []string, loads map[string]protocol.Loaded, failure error) map[string]protocol.Loaded {
	outcomes := make(map[string]protocol.Loaded, len(keys))
	for _, key := range keys {
		outcomes[key] = rd.judgeLoad(sp, loads[key], failure)
	}
	return outcomes
}

// firstError returns why the first of several loads failed that did.
func firstError(keys []string, loads map[string]protocol.Loaded) error {
	for _, key := range keys {
		if l, ok := loads[key]; !ok || l.Err != nil {
			return cmp.Or(l.Err, callback.ErrGoexit)
		}
	}
	return nil
}

// refused are the outcomes of a load that did not begin, as the cache was closed.
func refused(keys []string) map[string]protocol.Loaded {
	loads := make(map[string]protocol.Loaded, len(keys))
	for _, key := range keys {
		loads[key] = protocol.Loaded{Err: errDropped}
	}
	return loads
}

// keepFill keeps what a flight loaded, unless a write came meanwhile or it is too
// large. The entry's order is then what it is kept under.
func (rd *Reader) keepFill(sp *store.Space, key string, e *protocol.Entry, f *flight) bool {
	if f.mayKeep() && rd.checkValue(e.Value) != nil {
		sp.Count.LoadsTooLarge.Add(1)
		return false
	}
	for f.mayKeep() {
		held, applied, err := rd.store.Apply(sp, key, *e, store.FromRequest)
		switch {
		case err != nil:
			if errors.Is(err, protocol.ErrTooLarge) {
				sp.Count.LoadsTooLarge.Add(1)
			}
			return false
		case applied:
			shard := ring.ShardOf(sp.Keyspace, key)
			it := replication.Item{Space: sp, Key: key, Number: rd.store.Vectors.Number(shard), Entry: *e}
			owners := rd.local.View.Load().Owners(shard)
			if len(owners) == 0 || owners[0].Incarnation == rd.local.Incarnation || !rd.peers.Healthy(owners[0]) {
				rd.replicator.Later(it)
			} else {
				f.mu.Lock()
				f.owed = &it
				f.mu.Unlock()
			}
			return true
		case !held.Floor || e.Order.V.Compare(held.Order.W) <= 0:
			return false
		}
		// Some other key's write was forgotten while this load ran. One of this
		// key would have detached the flight.
		e.Order.W = held.Order.W
	}
	return false
}
