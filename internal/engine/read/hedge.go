package read

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// An answer is what came of asking one member.
type answer struct {
	got   peer.Got
	err   error
	mode  uint8
	place int
}

// A hedgedRead requests one key from several members. If a member takes longer
// than usual, the next member is requested as well, and the first reply counts (Dean
// and Barroso, "The Tail at Scale", 2013). It belongs to one goroutine.
type hedgedRead struct {
	rd       *Reader
	sp       *store.Namespace
	key      string
	mode     uint8
	asked    bool          // this node asks those before a member by itself
	members  []ring.Member // in the order in which they are asked
	answers  chan answer
	told     chan interim
	silent   chan *peer.Watch // gets watching when the member is silent
	watching *peer.Watch      // over the member that was asked last
	open     int              // members that have not answered
	next     int              // the next member to ask
	peeked   int              // the next member to ask for what it holds only
	again    int              // how often members were asked again
	followed bool             // another member's owners have been added

	sent   time.Time // when the first member was asked
	asking []asking
	loads  loadClock
	// cancelLoad cancels the load that an owner has delegated to this process.
	cancelLoad context.CancelFunc
}

// loadDelegated starts the load that an owner delegates with an interim reply.
func (q *hedgedRead) loadDelegated(ctx context.Context, t interim) {
	r := wire.NewReader(t.reply.Body)
	if flight := r.Uint64(); r.End() == nil {
		q.cancelLoad = q.rd.loadDelegated(ctx, q.sp, q.key, flight, q.members[t.place])
	}
}

// noteLoad notes that a member says that it loads, or has loaded what is large.
func (q *hedgedRead) noteLoad(t interim, shard int) {
	switch {
	case q.loads.limit == 0:
		return
	case t.reply.Code == protocol.ProgressBulk:
		q.loads.ends(t.place)
		return
	case t.reply.Code != protocol.ProgressLoading && t.reply.Code != protocol.ProgressLend:
		return
	}
	q.loads.says(t.place, q.rd.peers.CallsTo(q.members[t.place]), t.reply.Code)
	if !q.asked { // else it is asked for another process
		q.rd.fetches.loads(shard, fetchKey{flightKey{q.sp, q.key}, true})
	}
}

// asking is a request to one member.
type asking struct {
	place  int
	cancel context.CancelFunc // ends it
	worked bool               // the member said that it is at it
}

// An interim is an interim reply of a member.
type interim struct {
	place int
	reply mux.Reply
}

// askThese asks members for a key, the first that can be reached. When one is silent for longer
// than usual, the next one is asked for what it holds (a hedge, if there is one left; when it is
// silent for much longer, in any case). When one stays silent, the next one is asked in its
// place. first, which may be nil, is a request that one of the members got already. The error is
// errNoOwner when no member answered.
func (rd *Reader) askThese(ctx context.Context, s *search, asked bool, members []ring.Member, first *firstAttempt) (r Result) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(rd.lifeOf(s.sp, s.load && !asked), cancel)()
	ns, key := s.sp, s.key
	q := &hedgedRead{rd: rd, sp: ns, key: key, mode: s.mode(), asked: asked,
		answers: make(chan answer, 4*protocol.MaxCopies), told: make(chan interim, 4), silent: make(chan *peer.Watch, 4*protocol.MaxCopies), sent: time.Now()}
	defer func() {
		q.leave(ctx)
		if r.Err == nil && q.cancelLoad != nil {
			q.cancelLoad() // it has been delivered, or a write has made it unnecessary
		}
	}()
	if s.load {
		q.loads.limit, q.loads.spent = ns.LoadLimit(), s.spent
		defer q.loads.stop()
	}
	q.add(members)
	q.begin(ctx, first)
	patience, stuckAfter := q.patience()
	elapsed := time.Since(q.sent)
	hedge := time.NewTimer(patience - elapsed)
	defer hedge.Stop()
	stuck := time.NewTimer(stuckAfter - elapsed)
	defer stuck.Stop()
	var quiet <-chan struct{}
	q.watch()
	defer func() { q.watching.Stop() }()
	for q.open > 0 {
		select {
		case a := <-q.answers:
			q.open--
			before := q.next
			if a.err != nil && a.mode != protocol.GetLookup {
				q.loads.breaks(a.place)
			}
			if r, final := q.judge(ctx, a); final {
				return r
			}
			// 1. A hedge is sent. 2. The member says that it loads. 3. The
			// hedge's answer comes: it must not end the patience with the load.
			if q.next > before {
				q.watch()
			}
		case t := <-q.told:
			q.works(t.place)
			hedge.Stop() // a member is at it
			stuck.Stop()
			quiet = nil
			q.watching.Stop()
			q.noteLoad(t, s.shard)
			if t.reply.Code == protocol.ProgressLend {
				q.loadDelegated(ctx, t)
			}
		case <-hedge.C:
			q.hedge(ctx)
		case <-stuck.C:
			quiet = q.doubt(ctx)
		case <-quiet:
			quiet = q.doubt(ctx)
		case w := <-q.silent:
			if w != q.watching {
				continue // another member has been asked meanwhile
			}
			if q.next == len(q.members) {
				return Result{Err: nobody(ctx), Spent: q.loads.spent}
			}
			for _, m := range q.members[q.next:] {
				rd.peers.CheckLink(m) // should it not answer either, the outcome is known sooner
			}
			q.askNext(ctx)
			q.watch()
		case <-q.loads.up():
			return loadTimedOut(q.members[q.loads.member].Name)
		case <-ctx.Done():
			return Result{Err: q.whyEnded(ctx)}
		}
	}
	return Result{Err: nobody(ctx), Spent: q.loads.spent}
}

// nobody returns the error of a hedged read that no member answered.
func nobody(ctx context.Context) error {
	if task.IsOver(ctx) {
		return context.DeadlineExceeded
	}
	return errNoOwner
}

// begin asks the first member, or goes on with the request that it got.
func (q *hedgedRead) begin(ctx context.Context, first *firstAttempt) {
	place := -1
	if first != nil && first.r != nil {
		place = slices.IndexFunc(q.members, func(m ring.Member) bool { return m.Incarnation == first.r.Incarnation })
	}
	if place < 0 {
		first.abandon(q.rd)
		q.askNext(ctx)
		if q.next > 0 {
			if r := q.rd.peers.Find(q.members[0].Incarnation); r != nil && r.IsStuck() {
				q.peekNext(ctx)
			}
		}
		return
	}
	if first.beside {
		q.goOnBeside(ctx, place, first)
		return
	}
	c := q.members[place]
	q.members = slices.Insert(slices.Delete(q.members, place, place+1), 0, c)
	q.next, q.peeked = 1, 1
	if first.pending.IsZero() {
		q.open++
		q.answers <- answer{first.got, first.err, q.mode, 0}
		return
	}
	q.sent = first.pending.Began()
	q.goOn(ctx, 0, q.mode, first)
}

// goOn waits for the answer to a request that a member got already.
func (q *hedgedRead) goOn(ctx context.Context, place int, mode uint8, first *firstAttempt) {
	q.spawn(ctx, place, mode, func(ctx context.Context, told func(mux.Reply)) (got peer.Got, err error) {
		defer q.rd.peers.Leave(first.r)
		defer func() { first.end(err) }()
		reply, err := first.pending.Wait(ctx, told)
		q.rd.peers.Count(ctx, first.r, err)
		if err != nil {
			return peer.Got{}, err
		}
		q.rd.peers.Answered(first.r, protocol.OpGet, &reply)
		return q.rd.takeGot(ctx, first.r, first.get, &reply, told)
	})
}

// goOnBeside asks the first member while another one, which was asked only for
// what it holds, takes longer than usual. Where there is no hedge left it is
// given some more time.
func (q *hedgedRead) goOnBeside(ctx context.Context, place int, first *firstAttempt) {
	r := first.r
	_, most := r.Health.Bounds()
	rest := most - time.Since(first.pending.Began())
	q.goOn(ctx, place, protocol.GetLookup, first)
	if r.Health.MayHedge() {
		q.rd.peers.Hedges.Add(1)
	} else {
		wait := time.NewTimer(rest)
		defer wait.Stop()
		select {
		case a := <-q.answers:
			q.answers <- a // for askThese
			if a.err == nil && a.got.Held {
				return
			}
		case <-wait.C:
			r.FoundStuck(first.pending.Began())
		case <-ctx.Done():
			return
		}
	}
	q.sent = time.Now()
	q.askNext(ctx)
	q.peeked = len(q.members)
}

// patience is how long the first member may take before it is slower than
// usual, and before it is much slower.
func (q *hedgedRead) patience() (usual, stuck time.Duration) {
	if q.next == 0 {
		return q.rd.local.Times.Silence, q.rd.local.Times.Silence
	}
	if r := q.rd.peers.Find(q.members[0].Incarnation); r != nil {
		return r.Health.Bounds()
	}
	return peer.FirstPatience, peer.LeastSilence
}

// hedge asks another member for what it holds because the first takes longer
// than usual, if that is not so too often.
func (q *hedgedRead) hedge(ctx context.Context) {
	r := q.rd.peers.Find(q.members[0].Incarnation)
	if r == nil || q.peeked == len(q.members) {
		return
	}
	if r.Health.MayHedge() {
		q.rd.peers.Hedges.Add(1)
		q.peekNext(ctx)
	}
}

// doubt does so in any case when nothing at all comes from the first member. While that is not
// known yet, later is closed when it is time to doubt again.
func (q *hedgedRead) doubt(ctx context.Context) (later <-chan struct{}) {
	r := q.rd.peers.Find(q.members[0].Incarnation)
	if r == nil {
		return nil
	}
	stuck, later := r.FoundStuck(q.sent)
	if stuck && q.peeked == q.next {
		q.peekNext(ctx)
	}
	if stuck && q.mode == protocol.GetLoad {
		q.rd.peers.FollowStuck(q.members[0], r) // so that it is known soon whether others reach it
	}
	return later
}

// watch watches over the member that was asked last, and over no other.
func (q *hedgedRead) watch() {
	q.watching.Stop()
	if q.next == 0 {
		return // no member was asked
	}
	q.watching = q.rd.peers.Watch(q.members[q.next-1], func(w *peer.Watch) {
		select {
		case q.silent <- w:
		default: // it has room for one of each member
		}
	})
}

// mayAskAgain reports whether a member that did not answer is to be asked again: the connection
// failed, which proves nothing, and the member is to load what no member holds. If it loads that
// already another load would be one too many. A member that died refuses the next connection, or
// is silent.
func (q *hedgedRead) mayAskAgain(ctx context.Context, a answer) bool {
	var call *mux.CallError
	m := q.members[a.place]
	if a.mode != protocol.GetLoad || a.place != q.next-1 || q.again == mostAgain || ctx.Err() != nil ||
		!errors.As(a.err, &call) || peer.IsGone(a.err) || errors.Is(a.err, peer.ErrHeard) || q.rd.peers.IsSilent(m) {
		return false
	}
	_, living := q.rd.local.View.Load().Find(m.Incarnation)
	return living
}

// mostAgain bounds how often a hedged read asks members again.
const mostAgain = 8

func (q *hedgedRead) askAgain(ctx context.Context, place int) {
	q.again++
	m, first := q.members[place], q.again == 1
	q.spawn(ctx, place, q.mode, func(ctx context.Context, told func(mux.Reply)) (peer.Got, error) {
		if !first {
			task.Sleep(ctx, peer.DialBackoff)
		}
		return q.rd.peers.CallGet(ctx, m, q.sp, q.key, q.mode, q.asked, told)
	})
}

// add appends members to ask, those that seem to be out of reach last.
func (q *hedgedRead) add(members []ring.Member) {
	first := len(q.members)
	q.members = append(q.members, members...)
	slices.SortStableFunc(q.members[first:], func(a, b ring.Member) int {
		return cmp.Compare(q.rd.peers.Rank(a), q.rd.peers.Rank(b))
	})
}

func (q *hedgedRead) askNext(ctx context.Context) {
	if q.next < len(q.members) {
		q.ask(ctx, q.next, q.mode)
		q.next++
		q.peeked = q.next
	}
}

func (q *hedgedRead) peekNext(ctx context.Context) {
	if q.peeked < len(q.members) {
		q.ask(ctx, q.peeked, protocol.GetLookup)
		q.peeked++
	}
}

func (q *hedgedRead) ask(ctx context.Context, place int, mode uint8) {
	m, asked := q.members[place], q.asked
	asks := max(mode, protocol.GetStored) // not GetLookup: what it answers is served
	q.spawn(ctx, place, mode, func(ctx context.Context, told func(mux.Reply)) (peer.Got, error) {
		q.sp.Count.PeerLoads.Add(1)
		return q.rd.peers.CallGet(ctx, m, q.sp, q.key, asks, asked, told)
	})
}

// spawn runs a request to a member. It ends with the hedged read, or soon after.
func (q *hedgedRead) spawn(ctx context.Context, place int, mode uint8, run func(ctx context.Context, told func(mux.Reply)) (peer.Got, error)) {
	request, cancel := task.Detached(ctx)
	var told func(mux.Reply)
	if mode != protocol.GetLookup {
		told = func(r mux.Reply) {
			select {
			case q.told <- interim{place, r}:
			default:
			}
		}
	}
	q.open++
	q.asking = append(q.asking, asking{place: place, cancel: cancel})
	if !q.rd.local.Go(func(context.Context) {
		defer cancel()
		got, err := run(request, told)
		if err != nil && ctx.Err() == nil {
			q.sp.Count.PeerErrors.Add(1)
		}
		q.answers <- answer{got, err, mode, place}
	}) {
		cancel()
		q.answers <- answer{err: protocol.ErrClosed, mode: mode, place: place}
	}
}

// works notes that a member said that it is at it.
func (q *hedgedRead) works(place int) {
	for i := range q.asking {
		if q.asking[i].place == place {
			q.asking[i].worked = true
		}
	}
}

// leave ends the requests under way: at once when the asker left, when a member works on the
// request, or when no answer is to be expected; else a little later.
func (q *hedgedRead) leave(ctx context.Context) {
	for _, a := range q.asking {
		r := q.rd.peers.Find(q.members[a.place].Incarnation)
		if ctx.Err() != nil || a.worked || r == nil || r.IsStuck() && r.Gate.Inside() > peer.FairCalls {
			a.cancel()
		} else {
			time.AfterFunc(lateAnswer, a.cancel)
		}
	}
}

// whyEnded returns the error of a hedged read that its asker leaves: ctx's, or what kept a request
// from being sent.
func (q *hedgedRead) whyEnded(ctx context.Context) error {
	q.leave(ctx)
	why := ctx.Err()
	for ; q.open > 0; q.open-- {
		if a := <-q.answers; errors.Is(a.err, mux.ErrNotSent) && errors.Is(a.err, protocol.ErrUnavailable) {
			why = a.err
		}
	}
	return why
}

// judge decides what an answer means. final is false when others have to be
// heard.
func (q *hedgedRead) judge(ctx context.Context, a answer) (r Result, final bool) {
	answer := protocol.AnswerOf(a.err)
	switch {
	case answer != nil && a.mode != protocol.GetLookup:
		if task.IsOver(ctx) {
			return Result{Err: context.DeadlineExceeded}, true // which is what it says, too
		}
		return Result{Err: answer}, true
	case peer.IsTooLarge(a.err):
		return Result{Err: peer.FinalError(q.members[a.place], a.err)}, true // and so it is at every owner
	case errors.Is(a.err, peer.ErrTurnedAway) && a.mode != protocol.GetLookup && q.rd.peers.Rank(q.members[a.place]) == 0:
		// Other requests waited long for this member. Another member may tell what it holds; only
		// this one is to load what no member holds.
		q.peekNext(ctx)
		q.ask(ctx, a.place, a.mode)
	case q.mayAskAgain(ctx, a):
		q.rd.peers.CheckLink(q.members[a.place]) // another member may reach it
		q.peekNext(ctx)
		q.askAgain(ctx, a.place)
	case a.err != nil:
		if a.mode != protocol.GetLookup && a.place == q.next-1 {
			q.askNext(ctx)
		}
	case a.got.Held && a.got.Entry.IsValue():
		return resultOfGot(&a.got), true
	case a.mode == protocol.GetLookup:
		// A hedge that found nothing proves nothing.
	case ring.Contains(a.got.NotOwner, q.rd.local.Incarnation):
		return q.answerSelf(ctx, a.got.NotOwner)
	case a.got.NotOwner != nil:
		q.follow(ctx, a.got.NotOwner)
	default:
		return Result{Entry: a.got.Entry, Loaded: a.got.Loaded}, true
	}
	return Result{}, false
}

// answerSelf looks into the store of this node: another member, which left or sees a later view,
// says that this node is an owner already. final is false when this node does not hold the key,
// and others have to be heard.
func (q *hedgedRead) answerSelf(ctx context.Context, owners []ring.Member) (r Result, final bool) {
	if shard := ring.ShardOf(q.sp.Keyspace, q.key); q.rd.local.View.Load().Holds(q.rd.local.Incarnation, shard) && q.rd.shards.Filled(shard) {
		if e, ok := q.rd.store.Lookup(q.sp, q.key); ok {
			return resultOf(e), true
		}
		if owners[0].Incarnation == q.rd.local.Incarnation {
			return q.rd.within(ctx, q.sp, q.loads.spent, func(ctx context.Context) Result {
				return q.rd.findAsPrimary(ctx, q.sp, q.key, q.mode == protocol.GetLoad && q.sp.CanLoad())
			}), true
		}
	}
	q.follow(ctx, owners)
	return Result{}, false
}

// follow asks the owners that another member named, once: views that differ
// cost one more hop.
func (q *hedgedRead) follow(ctx context.Context, owners []ring.Member) {
	if q.followed {
		q.askNext(ctx)
		return
	}
	q.followed = true
	owners = slices.DeleteFunc(owners, func(m ring.Member) bool {
		return m.Incarnation == q.rd.local.Incarnation ||
			slices.ContainsFunc(q.members, func(known ring.Member) bool { return known.Incarnation == m.Incarnation })
	})
	// They go before the members that come after the one that named them.
	rest := slices.Clone(q.members[q.next:])
	q.members = q.members[:q.next]
	q.add(owners)
	q.members = append(q.members, rest...)
	q.askNext(ctx)
}
