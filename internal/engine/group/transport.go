package group

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

// This file sends Raft messages and snapshots. A replica's response travels in the reply
// to its request.
//
// Heartbeats and votes are sent at once. Entries and the pages of a snapshot go to each
// follower one message at a time, and a [Window] keeps these messages so small that they
// do not delay the heartbeats on the same link.

const (
	// maxInflight limits the small messages in flight to one member. Further messages
	// are dropped.
	maxInflight = 32
	// The bounds of the Window for entries and pages, in bytes.
	minMessageBytes = 2 << 10
	maxMessageBytes = 1 << 20
)

// A Window is the amount of data that a sender may have in flight. It grows while
// responses arrive almost as quickly as on an idle link, and shrinks when they are
// delayed, as in LEDBAT (RFC 6817). It is not safe for concurrent use.
type Window struct {
	Size     int
	min, max int
	target   time.Duration // tolerated delay
	fastest  time.Duration // estimated round trip on an idle link
}

// NewWindow returns a Window that stays between the given sizes, and delays other
// messages by a small part of the election timeout.
func (g *Group) NewWindow(minSize, maxSize int) Window {
	return Window{Size: minSize, min: minSize, max: maxSize, target: g.tickInterval()}
}

// Observe adjusts Size after the given amount of data has been acknowledged.
func (w *Window) Observe(amount int, roundTrip time.Duration) {
	if roundTrip < w.fastest || w.Size == w.min { // The latency itself may have grown.
		w.fastest = roundTrip
	}
	switch delay := roundTrip - w.fastest; {
	case delay > 2*w.target:
		w.Size = max(w.Size/2, w.min)
	case delay < w.target && 2*amount > w.Size:
		w.Size = min(2*w.Size, w.max)
	}
}

// send sends a small Raft message asynchronously. g.mu must be held.
func (g *Group) send(m Message) {
	to, ok := g.find(m.To)
	generation := g.generation()
	if ok && g.inflight[m.To] < maxInflight && g.Go(func(ctx context.Context) {
		g.exchange(ctx, to, protocol.RaftMessage{Generation: generation, Body: m.Body}, g.wait())
		g.mu.Lock()
		defer g.mu.Unlock()
		g.inflight[m.To]--
		if g.inflight[m.To] == 0 {
			delete(g.inflight, m.To)
		}
	}) {
		g.inflight[m.To]++
	}
}

// exchange sends a Raft message and passes the response to the local replica. It reports
// whether there was a response.
func (g *Group) exchange(ctx context.Context, to ring.Member, m protocol.RaftMessage, wait peer.Wait) bool {
	reply, err := g.Call(ctx, to, mux.Request{Op: protocol.OpRaft, Body: m.Append(nil)}, wait)
	if err != nil || reply.Code != protocol.ReplyOK || len(reply.Body) == 0 {
		g.ObserveError(to, err)
		return false
	}
	g.step(protocol.RaftMessage{Generation: m.Generation, Body: reply.Body})
	return true
}

// transferWait is the Wait for entries and pages, which may be large.
func (g *Group) transferWait() peer.Wait {
	return peer.Wait{Silence: g.wait().Limit, Limit: silenceTimeout(g.leaseTime())}
}

// A follower is the leader's state for sending the log to one replica.
type follower struct {
	ring.Member
	sending bool   // whether a goroutine is calling sendNext; guarded by Group.mu
	window  Window // belongs to that goroutine
	// debt limits writes to half of the rate at which a new voter receives data, so
	// that the voter catches up. The leader appends no commands while debt exceeds
	// retainedBytes. Each appended byte adds two, and each byte that the voter
	// receives subtracts one. It is guarded by Group.mu.
	debt int64
}

// learners returns the new voters to which data is being sent.
func (l *leaderState) learners(g *Group) (learners []*follower) {
	for _, v := range g.committed.Voters {
		if f := l.followers[v.Incarnation]; v.Role == protocol.Incoming && f != nil && f.sending {
			learners = append(learners, f)
		}
	}
	return learners
}

// replicateTo starts sending entries to a follower, unless that is already in progress.
func (l *leaderState) replicateTo(g *Group, id uint64) {
	f := l.followers[id]
	if f == nil {
		m, ok := g.find(id)
		if !ok {
			g.replica.Probe(id)
			return
		}
		f = &follower{Member: m, window: g.NewWindow(minMessageBytes, maxMessageBytes)}
		l.followers[id] = f
	}
	f.sending = f.sending || g.Go(func(ctx context.Context) {
		task.GrowStack()
		for more := true; more; {
			more = l.sendNext(ctx, g, f)
		}
	})
}

// sendNext sends the next entries or a snapshot to a follower. It returns false if there
// was nothing to send. g.mu must not be held.
func (l *leaderState) sendNext(ctx context.Context, g *Group, f *follower) bool {
	var m protocol.RaftMessage
	var data *snapshot
	whileLeader := func(do func()) (ok bool) {
		g.withLock(func() {
			if ok = g.leaderState == l; ok {
				do()
			}
		})
		return ok
	}
	whileLeader(func() {
		body, isSnapshot := g.replica.NextAppend(f.Incarnation, f.window.Size)
		if isSnapshot {
			data = g.snapshot()
			m.Snapshot = data.id
		}
		m.Generation = g.generation()
		m.Body = body
		if body == nil {
			f.sending = false
			f.debt = 0
		}
	})
	delivered := func(bytes int) bool {
		return whileLeader(func() {
			f.debt = max(f.debt-int64(bytes), 0)
			if slices.Contains(l.learners(g), f) {
				l.copied += uint64(bytes)
			}
		})
	}
	start := g.Clock.Elapsed()
	switch {
	case m.Body == nil:
		return false
	case data != nil:
		if g.sendSnapshot(ctx, f.Member, data, delivered) == nil {
			g.exchange(ctx, f.Member, m, g.transferWait())
		}
	case g.exchange(ctx, f.Member, m, g.transferWait()):
		f.window.Observe(len(m.Body), g.Clock.Elapsed()-start)
		return delivered(len(m.Body))
	}
	return whileLeader(func() { g.replica.Probe(f.Incarnation) })
}

// A snapshot is a copy of a log's state on its way to a voter. The recipient collects the
// pages first. A Raft message or a proposal then refers to the snapshot by its ID.
type snapshot struct {
	logData
	id uint64

	pages      uint64        // number of pages received
	receivedAt time.Duration // arrival of the latest page
}

func newSnapshot(d logData) *snapshot { return &snapshot{logData: d, id: rand.Uint64() | 1} }

var errSnapshotEnded = errors.New("snapshot was rejected or is no longer needed")

// sendSnapshot encodes and sends the pages of s. It calls progress with the size of each
// delivered page, and stops if the result is false. g.mu must not be held.
func (g *Group) sendSnapshot(ctx context.Context, to ring.Member, s *snapshot, progress func(bytes int) bool) error {
	window := g.NewWindow(minMessageBytes, maxMessageBytes)
	page := protocol.RaftSnapshotPage{ID: s.id, Data: s.committed.Append(nil)}
	flush := func() error {
		start := g.Clock.Elapsed()
		page.Time = start + s.clock.offset
		req := mux.Request{Op: protocol.OpRaftSnapshot, Body: page.Append(nil)}
		reply, err := g.Call(ctx, to, req, g.transferWait())
		if err == nil && (!isAccepted(reply) || !progress(len(page.Data))) {
			return errSnapshotEnded
		}
		window.Observe(len(page.Data), g.Clock.Elapsed()-start)
		page.Number++
		page.Data = page.Data[:0]
		return err
	}
	for record := range s.machine.Records() {
		if page.Number == 0 || len(page.Data)+len(record) > window.Size {
			if err := flush(); err != nil {
				return err
			}
		}
		page.Data = append(page.Data, record...)
	}
	return flush()
}

// isAccepted reports whether the reply to a page or a proposal is positive.
func isAccepted(reply mux.Reply) bool {
	return reply.Code == protocol.ReplyOK && slices.Equal(reply.Body, []byte{1})
}

// receivePage adds a page to the incoming snapshot, and reports whether it was the
// expected page. A first page replaces any earlier snapshot.
func (g *Group) receivePage(page *protocol.RaftSnapshotPage) (ok bool) {
	g.withLock(func() {
		s := g.takeSnapshot(page.ID)
		if page.Number == 0 {
			state, err := protocol.ReadGroup(page.Data, g.CheckAddr)
			s = &snapshot{id: page.ID, committed: state, machine: g.NewMachine()}
			ok = err == nil
		} else {
			ok = s != nil && s.pages == page.Number && s.machine.Load(page.Data) == nil
		}
		now := g.Clock.Elapsed()
		if ok {
			s.pages++
			s.receivedAt = now
			s.clock.offset = page.Time - now
			g.incoming = s
		}
	})
	return ok
}

// takeSnapshot removes and returns the incoming snapshot if it has the given ID. Otherwise
// it returns nil. g.mu must be held.
func (g *Group) takeSnapshot(id uint64) (s *snapshot) {
	if g.incoming != nil && g.incoming.id == id {
		s = g.incoming
		g.incoming = nil
	}
	return s
}
