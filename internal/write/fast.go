package write

import (
	"bytes"
	"context"
	"time"

	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/peer"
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
	r, cache, until, count := protocol.ReadWrites(req.Body)
	sp := wr.store.Known(cache)
	if count != 1 || sp == nil || wr.store.IsLinear(sp) || !wr.store.LRU.IsCheap(sp.ID, len(req.Body)) {
		return false
	}
	f := &fastWrite{wr: wr, size: len(req.Body)}
	w := &f.write
	if w.Read(&r); r.End() != nil {
		return false
	}
	wr.fillStamping(&f.stamping, sp, w)
	if !wr.isPlainHere(v, &f.stamping) || wr.local.HLC.Read() > until || wr.check(w.Value) != nil || wr.operations.knows(w.Op) {
		return false
	}
	var ok bool
	if f.later, ok = wr.peers.Inbound.Defer(req); !ok {
		return true
	}
	defer func() {
		if !taken { // it panicked
			f.later.Close()
		}
	}()
	sp.Count.ServerRequests.Add(1)
	w.Value, w.until = bytes.Clone(w.Value), until // it outlives the request
	f.stamping.item.Entry.Value = w.Value
	if w.begun = wr.operations.begin(w.Op); w.begun == nil { // another attempt of it came just now
		f.serve(func(ctx context.Context) { wr.stamp(ctx, sp, w.Only()) })
		return true
	}
	if _, applied, err := wr.applyNext(&f.stamping); err != nil || !applied {
		f.serve(func(ctx context.Context) {
			defer wr.operations.end(w.begun, w)
			wr.stampPlain(ctx, sp, w.Only())
		})
		return true
	}
	w.version = f.stamping.item.Entry.Order.W
	wr.replicator.Try(&f.stamping.item, f.tried)
	return true
}

// A fastWrite is a peer's write that WriteFast has taken.
type fastWrite struct {
	wr       *Writer
	write    Write
	stamping stamping
	later    peer.Later
	size     int // of the request
}

// tried answers when all other owners have confirmed the write, and else goes on with what was begun.
func (f *fastWrite) tried(begun *replication.Begun) {
	wr, w := f.wr, &f.write
	defer f.later.Close()
	if begun == nil {
		wr.operations.end(w.begun, w)
		f.later.Answer(wr.writeReply(w.Only()))
		return
	}
	f.serve(func(ctx context.Context) {
		defer wr.operations.end(w.begun, w)
		wr.confirm(ctx, []stamping{f.stamping}, begun)
	})
}

// serve has a goroutine finish the write, and answer.
func (f *fastWrite) serve(finish func(ctx context.Context)) {
	f.later.Serve(func(ctx context.Context, progress func(mux.Reply) bool) mux.Reply {
		defer tellSoon(progress)()
		f.write.left = func() bool { return ctx.Err() != nil }
		stamping, cancel := f.wr.stamping(ctx, f.size)
		defer cancel()
		finish(stamping)
		return f.wr.writeReply(f.write.Only())
	})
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
	var room [1]protocol.Item
	got, former, ok := wr.readApply(room[:], from, req.Body)
	if !ok || former || len(got) != 1 || !wr.local.HLC.Believes(got[0].Entry.Order.Latest()) {
		return reply, false
	}
	if sp := wr.store.Known([]byte(got[0].Cache)); sp == nil || !wr.store.LRU.IsCheap(sp.ID, len(req.Body)) {
		return reply, false
	}
	var it replication.Item
	refused, isNew, err := wr.takeApplied(&it, from, &got[0], former)
	switch {
	case err != nil:
		return peer.ErrorReply(err), true
	case refused != nil:
		return mux.Reply{Body: protocol.AppendRefused(req.Scratch, []protocol.Refused{*refused})}, true
	case !isNew || req.Fields.Digest == wr.local.View.Load().Digest:
		return mux.Reply{Body: protocol.AppendRefused(req.Scratch, nil)}, true
	}
	// The tables have changed meanwhile.
	it.Entry.Value = bytes.Clone(it.Entry.Value)
	news := []replication.Item{it}
	passOn := func(ctx context.Context) { wr.replicator.PassOn(ctx, news, from.Incarnation) }
	later, ok := wr.peers.Inbound.Defer(req)
	if !ok { // too many requests are served: the sender asks again
		wr.local.Go(passOn)
		return reply, true
	}
	later.Serve(func(ctx context.Context, _ func(mux.Reply) bool) mux.Reply {
		passOn(ctx)
		return mux.Reply{Body: protocol.AppendRefused(nil, nil)}
	})
	return reply, true
}

// tellSoon tells the sender of a write that an owner is at it, unless what it returns is called before.
func tellSoon(progress func(mux.Reply) bool) (stop func() bool) {
	return time.AfterFunc(writeSign, func() { progress(mux.Reply{Code: protocol.ProgressLoading}) }).Stop
}
