package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

const (
	seedInterval     = 10 * time.Second       // a regular round, with jitter of a half both ways
	seedMinBackoff   = 100 * time.Millisecond // the first repetition while no peer is known, or after some were lost; it doubles up to seedsEvery
	seedAloneBackoff = time.Second            // the longest while no peer has been known for less than aloneTime
	alonePeriod      = 30 * time.Second
	seedTimeout      = 4500 * time.Millisecond // for one address that answers; what does not is given up after peer.DialTimeout
	seedConcurrency  = 16                      // addresses asked at the same time
	lookupTimeout    = 3 * time.Second
)

// A Seed is one address of Join or Discover, and how it does.
type Seed struct {
	Addr        string    // as it was given
	LastContact time.Time // when a member last answered there, or was known to live there; zero: never
	Err         error     // why the last attempt failed; nil: it did not
}

// discovery asks the seeds for the cluster, at the start and then for ever:
// two halves that have forgotten each other find together again only so.
type discovery struct {
	ms     *Membership
	wake   chan struct{} // holds a token when a round is wanted now
	joined atomic.Int64  // how often another member answered
	lost   chan struct{} // holds a token when members are lost

	mu       sync.Mutex
	seeds    []Seed              // guarded by mu, like all below; those of the last round
	found    []string            // what Discover said last
	foundErr error               // why it failed last; nil: it did not
	inFlight *discoverCall       // the call under way; nil: none is
	joining  map[string]struct{} // addresses at which another process was found, while it is joined
	warnedAt time.Time           // when tellAlone last warned; zero: never, or one is reached since
}

func newDiscovery(ms *Membership) *discovery {
	d := &discovery{ms: ms, wake: make(chan struct{}, 1), lost: make(chan struct{}, 1), joining: make(map[string]struct{})}
	for _, addr := range ms.cfg.Join {
		if !slices.ContainsFunc(d.seeds, func(s Seed) bool { return s.Addr == addr }) {
			d.seeds = append(d.seeds, Seed{Addr: addr})
		}
	}
	return d
}

func (d *discovery) wakeUp() { trySignal(d.wake) }

// lostSome is called when members are lost. Those that are started in their place may know no
// member here, and are found at the seeds.
func (d *discovery) membersLost() { trySignal(d.lost) }

// token puts a token into a channel that has room for one.
func trySignal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (d *discovery) stats() (seeds []Seed, discoverErr error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Clone(d.seeds), d.foundErr
}

// run repeats rounds until ctx ends. While this node knows no other member, and when members were
// lost, the next follows soon, else with long jittered pauses, so that members started together
// do not ask together.
func (d *discovery) run(ctx context.Context) {
	schedule := roundSchedule{backoff: seedMinBackoff, aloneSince: time.Now()}
	for {
		timer := time.NewTimer(schedule.next(len(d.ms.peers.Members()) == 0))
		select {
		case <-ctx.Done():
			timer.Stop()
			return
		case <-d.lost:
			timer.Stop()
			schedule.resetBackoff()
			continue
		case <-d.wake:
			timer.Stop()
		case <-timer.C:
		}
		d.round(ctx)
		d.ms.peers.Prune()
	}
}

// A roundPace says when the next round of seeds is due.
type roundSchedule struct {
	backoff    time.Duration // until the next, while rounds follow soon
	fast       bool          // they do though this node knows a member
	aloneSince time.Time     // since when it has known no member; zero: it knows one
}

// hurry makes the next rounds follow soon.
func (p *roundSchedule) resetBackoff() { p.backoff, p.fast = seedMinBackoff, true }

// next returns the time until the next round.
func (p *roundSchedule) next(alone bool) time.Duration {
	switch {
	case !alone:
		p.aloneSince = time.Time{}
	case p.aloneSince.IsZero():
		p.aloneSince = time.Now()
		p.resetBackoff()
	}
	if !alone && !p.fast {
		p.backoff = seedMinBackoff
	} else if p.backoff < seedInterval {
		wait := p.backoff
		p.backoff *= 2
		if alone && time.Since(p.aloneSince) < alonePeriod {
			wait, p.backoff = min(wait, seedAloneBackoff), min(p.backoff, 2*seedAloneBackoff)
		}
		return task.Jitter(wait)
	}
	p.fast = false
	return task.Jitter(seedInterval)
}

// round asks every seed once. It returns when all answered or failed.
func (d *discovery) round(ctx context.Context) {
	addrs, joined := d.addrs(ctx), d.joined.Load()
	results := make([]Seed, len(addrs))
	var g errgroup.Group
	g.SetLimit(seedConcurrency)
	for i, addr := range addrs {
		g.Go(func() error {
			results[i] = Seed{Addr: addr, Err: d.joinSeed(ctx, addr)}
			if results[i].Err == nil {
				results[i].LastContact = d.ms.local.Clock.Now()
			}
			return nil
		})
	}
	g.Wait()
	if d.ms.local.Ctx.Err() == nil {
		d.record(results)
		d.warnIfAlone(d.joined.Load() == joined && len(d.ms.peers.Members()) == 0)
	}
}

// addrs returns what Join and Discover name, each once.
func (d *discovery) addrs(ctx context.Context) []string {
	addrs := slices.Clone(d.ms.cfg.Join)
	if d.ms.cfg.Discover != nil {
		found, err := d.discover(ctx)
		if ctx.Err() == nil {
			d.recordFound(found, err)
		}
		d.mu.Lock()
		addrs = append(addrs, d.found...)
		d.mu.Unlock()
	}
	slices.Sort(addrs)
	return slices.Compact(addrs)
}

// A discoverCall is one call of Config.Discover.
type discoverCall struct {
	done  chan struct{} // closed when it has returned
	found []string
	err   error
}

// discover asks Config.Discover. It does not wait longer than ctx and
// lookupTimeout say for a function that does not heed its context: such a
// call goes on, and no other is made until it has returned.
func (d *discovery) discover(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	if d.ms.local.Ctx.Err() != nil {
		return nil, protocol.ErrClosed
	}
	d.mu.Lock()
	call := d.inFlight
	if call == nil {
		call = &discoverCall{done: make(chan struct{})}
		d.inFlight = call
		task.Call(d.ms.local.Callbacks, task.Func{Name: "Discover"}, func() struct{} {
			d.callDiscover(call)
			return struct{}{}
		}, func(p *task.PanicError) {
			d.endDiscover(call, nil, p)
		})
	}
	d.mu.Unlock()
	select {
	case <-call.done:
		return call.found, call.err
	case <-ctx.Done():
		return nil, protocol.Errorf("Discover has not returned: %w", ctx.Err())
	}
}

func (d *discovery) callDiscover(call *discoverCall) {
	ctx, cancel := context.WithTimeout(d.ms.local.Ctx, lookupTimeout)
	defer cancel()
	found, err := d.ms.cfg.Discover(ctx)
	d.endDiscover(call, slices.Clone(found), err)
}

// endDiscover notes what a call ended with. Another one may be made then.
func (d *discovery) endDiscover(call *discoverCall, found []string, err error) {
	if err != nil {
		found, err = nil, protocol.Errorf("Discover: %w", err)
	}
	call.found, call.err = found, err
	d.mu.Lock()
	d.inFlight = nil
	d.mu.Unlock()
	close(call.done)
}

// recordFound keeps what Discover said and logs what is new about its failing.
func (d *discovery) recordFound(found []string, err error) {
	d.mu.Lock()
	before := d.foundErr
	d.foundErr = err
	if err == nil {
		d.found = found
	}
	d.mu.Unlock()
	if err == nil || sameError(before, err) {
		return
	}
	var stack slog.Attr // which is not logged when it is zero
	if p := new(task.PanicError); errors.As(err, &p) {
		stack = p.Attrs()
	}
	d.ms.local.Log.Warn("Discover failed", "err", err, stack)
}

// record keeps the results of a round and logs what is new about them.
func (d *discovery) record(results []Seed) {
	d.mu.Lock()
	earlier := d.seeds
	before := func(addr string) (s Seed) {
		if j := slices.IndexFunc(earlier, func(s Seed) bool { return s.Addr == addr }); j >= 0 {
			s = earlier[j]
		}
		return s
	}
	for i := range results {
		if r := &results[i]; r.Err != nil {
			r.LastContact = before(r.Addr).LastContact
		}
	}
	d.seeds = slices.Clone(results)
	d.mu.Unlock()
	for _, r := range results {
		switch was := before(r.Addr); {
		case r.Err == nil && was.Err != nil:
			d.ms.local.Log.Debug("a seed answers again", "seed", r.Addr)
		case r.Err != nil && !sameError(was.Err, r.Err):
			d.ms.local.Log.Warn("cannot join through a seed", "seed", r.Addr, "err", r.Err)
		}
	}
}

// aloneEvery is how often it is said that a node reaches no other member.
const aloneWarnInterval = time.Minute

// tellAlone says, after a round in which seeds failed, if this node knows no other member: it
// goes on by itself then, and what others have it does not see.
func (d *discovery) warnIfAlone(alone bool) {
	failures := d.failures()
	d.mu.Lock()
	warnedAt, now := d.warnedAt, time.Now()
	switch {
	case !alone:
		d.warnedAt = time.Time{}
	case failures != "" && (warnedAt.IsZero() || now.Sub(warnedAt) >= aloneWarnInterval):
		d.warnedAt = now
	default:
		failures = ""
	}
	d.mu.Unlock()
	switch {
	case !alone && !warnedAt.IsZero():
		d.ms.local.Log.Debug("other members were reached")
	case alone && failures != "" && d.ms.cfg.Client:
		d.ms.local.Warn("no member is reached: this client loads by itself, and can read and write nothing else", "err", failures)
	case alone && failures != "":
		d.ms.local.Warn("no other member is reached: this node is a cluster of its own until one is", "err", failures)
	}
}

// localEnd matches this end of a connection in the text of a network error.
var localEnd = regexp.MustCompile(`\S+->`)

// sameFault reports whether two errors say the same; that the system picked
// another port for this end of a connection is no difference.
func sameError(a, b error) bool {
	if a == nil || b == nil {
		return a == b
	}
	return localEnd.ReplaceAllString(a.Error(), "") == localEnd.ReplaceAllString(b.Error(), "")
}

// ask joins the members at one seed. A name is asked at all of its addresses; one that answers is
// enough for the seed to be well.
func (d *discovery) joinSeed(ctx context.Context, seed string) error {
	if err := peer.CheckHostPort(seed); err != nil {
		return protocol.Errorf("join: %w", err)
	}
	addrs, err := d.lookup(ctx, seed)
	if err != nil {
		return protocol.Errorf("join %s: %w", seed, err)
	}
	errs := make([]error, len(addrs))
	var g errgroup.Group
	for i, addr := range addrs {
		g.Go(func() error {
			errs[i] = d.joinAddr(ctx, addr)
			return nil
		})
	}
	g.Wait()
	if slices.Contains(errs, nil) {
		return nil
	}
	return errors.Join(errs...)
}

// lookup returns the host:port of all addresses of a seed.
func (d *discovery) lookup(ctx context.Context, seed string) ([]string, error) {
	host, port, err := net.SplitHostPort(seed)
	if err != nil {
		return nil, err
	}
	if d.ms.cfg.Resolve == nil || net.ParseIP(host) != nil {
		return []string{seed}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	ips, err := d.ms.cfg.Resolve(ctx, host)
	if err != nil {
		return nil, err
	}
	if len(ips) == 0 {
		return nil, fmt.Errorf("%s has no address", host)
	}
	slices.Sort(ips) // an answer in another order is no other answer
	addrs := make([]string, len(ips))
	for i, ip := range ips {
		addrs[i] = net.JoinHostPort(ip, port)
	}
	return addrs, nil
}

// askAddr joins the member at one address, unless it is in the view already
// or is this node. After a pause the view says nothing: another process may live
// at the address by now.
func (d *discovery) joinAddr(ctx context.Context, addr string) error {
	if addr == d.ms.local.Addr {
		return d.ms.checkOwnAddress(ctx)
	}
	// A node that is being announced knows the members by the word of one of
	// them only, and gossip does not.
	announcing := d.ms.gossip.Load() != nil && !d.ms.announced.Load()
	if d.ms.peers.KnowsAddr(addr) && !announcing && !d.ms.shards.IsRejoining() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, seedTimeout)
	defer cancel()
	err := d.ms.join(ctx, addr)
	if dial := new(net.OpError); errors.As(err, &dial) && dial.Op == "dial" && dial.Addr != nil && dial.Addr.String() == addr {
		err = dial.Err // without the address, which the text has already
	}
	switch {
	case err == nil:
		d.joined.Add(1)
		return nil
	case peer.IsSelf(err):
		return nil
	case task.IsTimeout(err): // whichever of the timeouts on the way was first
		return protocol.Errorf("join %s: no answer: %w", addr, context.DeadlineExceeded)
	default:
		return protocol.Errorf("join %s: %w", addr, err)
	}
}

// replaced is called with the error of a handshake that expected a certain process. Another one
// that is met at its address is joined: it may be of a cluster that was started in the place of
// the one that this node knows, and know no member here.
func (d *discovery) replaced(addr string, err error) {
	var refusal *mux.HandshakeError
	if !errors.As(err, &refusal) || refusal.Code != mux.RefusedIncarnation || addr == d.ms.local.Addr {
		return
	}
	if _, known := d.ms.local.View.Load().Find(refusal.Peer.Incarnation); known {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if _, ok := d.joining[addr]; ok {
		return
	}
	if d.ms.local.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, seedTimeout)
		defer cancel()
		if d.ms.join(ctx, addr) == nil {
			d.joined.Add(1)
		}
		d.mu.Lock()
		delete(d.joining, addr)
		d.mu.Unlock()
	}) {
		d.joining[addr] = struct{}{}
	}
}

// failures says for people which seeds do not answer, and why; empty: all do.
func (d *discovery) failures() string {
	seeds, err := d.stats()
	var problems []string
	if err != nil {
		problems = append(problems, err.Error())
	}
	for _, s := range seeds {
		if s.Err != nil {
			problems = append(problems, s.Err.Error())
		}
	}
	if len(problems) == 0 {
		return ""
	}
	return protocol.ErrorText(strings.Join(slices.Compact(problems), "; "))
}
