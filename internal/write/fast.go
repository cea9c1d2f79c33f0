package write

import (
	"bytes"
	"context"
	"time"

	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/replication"
)

// To hand a small write to another goroutine, and to wake that for each answer, takes longer than all the rest. So the
// goroutine that reads a connection serves it, and must not wait.

const (
	// fastBody is the largest request that is served so: larger ones would hold up those behind.
	fastBody = 8 << 10
	// fastLeft is the least time that the caller still has to have: its end is not looked at for replication.Patience.
	fastLeft = 10 * replication.Patience
)

// WriteFast is [Writer.ServeWrite] for one plain write by a sender that sees the same tables. It returns false, and has done
// nothing, when something else is to be found out first.
func (wr *Writer) WriteFast(req *mux.Request) (taken bool) {
	v := wr.local.View.Load()
	if left := req.Fields.Deadline; len(req.Body) > fastBody || req.Fields.Digest != v.Digest || left != 0 && left < fastLeft {
		return false
	}
	cache, until, requests, err := protocol.ReadWrites(req.Body)
	if err != nil || len(requests) != 1 {
		return false
	}
	sp := wr.store.Known([]byte(cache))
	if sp == nil || wr.store.IsLinear(sp) || !wr.store.LRU.IsCheap(sp.ID, len(req.Body)) {
		return false
	}
	w := &Write{Write: requests[0], until: until}
	s := new(stamping)
	wr.fillStamping(s, sp, w)
	if !wr.isPlainHere(v, s) || wr.local.HLC.Read() > until || wr.check(w.Value) != nil || wr.operations.knows(w.Op) {
		return false
	}
	later, ok := wr.peers.Inbound.Defer(req)
	if !ok {
		return true
	}
	defer func() {
		if !taken { // it panicked
			later.Close()
		}
	}()
	sp.Count.ServerRequests.Add(1)
	w.Value = bytes.Clone(w.Value) // it outlives the request
	s.item.Entry.Value = w.Value
	size := len(req.Body)
	serve := func(finish func(ctx context.Context)) {
		later.Serve(func(ctx context.Context, progress func(mux.Reply) bool) mux.Reply {
			defer tellSoon(progress)()
			w.left = func() bool { return ctx.Err() != nil }
			stamping, cancel := wr.stamping(ctx, size)
			defer cancel()
			finish(stamping)
			return writeReply(w.Only())
		})
	}
	if w.begun = wr.operations.begin(w.Op); w.begun == nil { // another attempt of it came just now
		serve(func(ctx context.Context) { wr.stamp(ctx, sp, w.Only()) })
		return true
	}
	if _, applied, err := wr.applyNext(s); err != nil || !applied {
		serve(func(ctx context.Context) {
			defer wr.operations.end(w.begun, w)
			wr.stampPlain(ctx, sp, w.Only())
		})
		return true
	}
	w.version = s.item.Entry.Order.W
	wr.replicator.Try(&s.item, func(begun *replication.Begun) {
		defer later.Close()
		if begun == nil {
			wr.operations.end(w.begun, w)
			later.Answer(writeReply(w.Only()))
			return
		}
		serve(func(ctx context.Context) {
			defer wr.operations.end(w.begun, w)
			wr.confirm(ctx, []stamping{*s}, begun)
		})
	})
	return true
}

// bring brings a small write of this process to its other owners. all says that they have confirmed it; else begun is what
// was done.
func (wr *Writer) bring(ctx context.Context, it *replication.Item) (begun *replication.Begun, all bool) {
	if deadline, ok := ctx.Deadline(); len(it.Entry.Value) > fastBody || ok && time.Until(deadline) < fastLeft {
		return nil, false
	}
	tried := make(chan *replication.Begun, 1)
	wr.replicator.Try(it, func(begun *replication.Begun) { tried <- begun })
	begun = <-tried // which takes replication.Patience at most
	return begun, begun == nil
}

// ApplyFast is [Writer.ServeApply] for one entry, from a member that sees the same tables.
func (wr *Writer) ApplyFast(from *mux.Identity, req *mux.Request) (reply mux.Reply, taken bool) {
	if len(req.Body) > fastBody || req.Fields.Digest != wr.local.View.Load().Digest {
		return reply, false
	}
	got, former, ok := wr.readApply(from, req.Body)
	if !ok || former || len(got) != 1 || !wr.local.HLC.Believes(got[0].Entry.Order.Latest()) {
		return reply, false
	}
	if sp := wr.store.Known([]byte(got[0].Cache)); sp == nil || !wr.store.LRU.IsCheap(sp.ID, len(req.Body)) {
		return reply, false
	}
	reply, news := wr.takeApplied(from, got, former)
	if len(news) == 0 || req.Fields.Digest == wr.local.View.Load().Digest {
		return reply, true
	}
	// The tables have changed meanwhile.
	news[0].Entry.Value = bytes.Clone(news[0].Entry.Value)
	passOn := func(ctx context.Context) { wr.replicator.PassOn(ctx, news, from.Incarnation) }
	later, ok := wr.peers.Inbound.Defer(req)
	if !ok { // too many requests are served: the sender asks again
		wr.local.Go(passOn)
		return reply, true
	}
	answer := reply
	later.Serve(func(ctx context.Context, _ func(mux.Reply) bool) mux.Reply {
		passOn(ctx)
		return answer
	})
	return reply, true
}

// tellSoon tells the sender of a write that an owner is at it, unless what it returns is called before.
func tellSoon(progress func(mux.Reply) bool) (stop func() bool) {
	return time.AfterFunc(writeSign, func() { progress(mux.Reply{Code: protocol.ProgressLoading}) }).Stop
}
