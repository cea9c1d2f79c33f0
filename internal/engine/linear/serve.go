package linear

import (
	"cmp"
	"context"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
)

// Serve answers another member.
func (l *Caches) Serve(ctx context.Context, req mux.Request) mux.Reply {
	var body []byte
	var err error
	switch req.Op {
	case protocol.OpFind:
		var q protocol.Find
		if q, err = protocol.ReadFind(req.Body); err == nil {
			a := l.find(ctx, &q)
			body = a.Append(nil)
		}
	case protocol.OpChange:
		var q protocol.Change
		if q, err = protocol.ReadChange(req.Body); err == nil {
			q.Value = slices.Clone(q.Value) // it outlives the request
			a := protocol.Answer{Kind: protocol.AnswerExpired, Clock: l.Clock.Elapsed()}
			if !l.isExpired(&q) {
				a = l.change(ctx, &q)
			}
			body = a.Append(nil)
		}
	case protocol.OpHold:
		var q protocol.Hold
		if q, err = protocol.ReadHold(req.Body); err == nil {
			a := l.hold(ctx, &q)
			body = a.Append(nil)
		}
	case protocol.OpList:
		var q protocol.List
		if q, err = protocol.ReadList(req.Body); err == nil {
			a := l.list(&q)
			body = a.Append(nil)
		}
	case protocol.OpKnown:
		var known []protocol.Known
		if known, err = protocol.ReadKnown(req.Body); err == nil {
			l.know(known)
		}
	default:
		var q protocol.Want
		if q, err = protocol.ReadWant(req.Body); err == nil {
			body = protocol.EncodeShardPages(l.give(ctx, &q))
		}
	}
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	return mux.Reply{Body: body}
}

// fastValue is the largest value that is handed out by the goroutine that reads a connection: larger ones would
// hold up the requests behind.
const fastValue = 32 << 10

// ServeFast is Serve for what takes no waiting: a value that is here, a write that there is room for, and notes.
func (l *Caches) ServeFast(req *mux.Request) (reply mux.Reply, ok bool) {
	switch req.Op {
	case protocol.OpFind:
		q, err := protocol.ReadFind(req.Body)
		if err != nil {
			return reply, false
		}
		number := shardOf(q.Name)
		if q.Loads { // also when others wait for room for their requests
			a := l.goesOn(&l.shards[number], &q)
			return mux.Reply{Body: a.Append(req.Scratch)}, true
		}
		c, ok := l.read(&l.shards[number], &q)
		if !ok || len(c.Value) > fastValue {
			return reply, false
		}
		a := heldAnswer(q.Epoch, c, l.Clock.Elapsed())
		return mux.Reply{Body: a.Append(req.Scratch)}, true
	case protocol.OpKnown:
		known, err := protocol.ReadKnown(req.Body)
		if err == nil {
			l.know(known)
		}
		return reply, err == nil
	case protocol.OpHold:
		q, err := protocol.ReadHold(req.Body)
		p := l.plan.Load()
		if err != nil || p == nil || p.number() < q.Epoch {
			return reply, false
		}
		if all, own := l.isFull(q.Cell.Cache, int64(cellBytes+len(req.Body))); all || own {
			return reply, false
		}
		a := l.hold(context.Background(), &q) // it does not wait for a later epoch
		return mux.Reply{Body: a.Append(req.Scratch)}, true
	}
	return reply, false
}

// await waits for a moment until this member goes by an epoch of which another one told.
func (l *Caches) await(ctx context.Context, epoch uint64) {
	for end := l.Clock.Elapsed() + workTime; ctx.Err() == nil && l.Clock.Elapsed() < end; {
		changed := l.Group.Changed()
		if p := l.plan.Load(); p != nil && p.number() >= epoch {
			return
		}
		l.Group.Renew()
		wait(ctx, changed, workTime/2)
	}
}

// hold takes a cell that a primary sends. It takes none of a primary that goes by an earlier epoch: other
// members may have got their copies from this one by now.
func (l *Caches) hold(ctx context.Context, q *protocol.Hold) (a protocol.Held) {
	l.await(ctx, q.Epoch)
	c := in(q.Cell, l.Clock.Elapsed())
	c.Value = slices.Clone(c.Value)
	if c.Flags&protocol.FlagTombstone == 0 {
		l.makeRoom(c, c.size())
	}
	sh := &l.shards[shardOf(c.Name)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	a.Epoch = sh.epochIn(q.Generation)
	switch {
	case a.Epoch != q.Epoch:
	case sh.since == 0: // it answers by this epoch, in which it does not hold the shard
	case !q.Final && !l.hasRoom(c, sh.cells[c.Name]):
		a.Full = true
	default:
		l.put(sh, c)
	}
	return a
}

// know notes which cells all their holders have.
func (l *Caches) know(known []protocol.Known) {
	for _, k := range known {
		sh := &l.shards[shardOf(k.Name)]
		sh.mu.Lock()
		sh.settle(k.Name, k.Stamp)
		sh.mu.Unlock()
	}
}

const pageBytes = 256 << 10

// give gives a member what it lacks of shards that it comes to hold, as much as fits a reply. From then on this
// member takes nothing that was sent by an earlier epoch than the asker's: so the asker misses nothing.
func (l *Caches) give(ctx context.Context, q *protocol.Want) (pages []protocol.ShardPage) {
	l.await(ctx, q.Epoch)
	told := false
	for size, i := 0, 0; i < len(q.Shards) && size < pageBytes; i++ {
		page, bytes := l.page(q, &q.Shards[i], pageBytes-size)
		if page.Has && !told {
			page.Used, told = l.usedCaches(), true
		}
		pages = append(pages, page)
		size += bytes
	}
	return pages
}

// pageHead is about what a page takes beside its cells, and each operation on it.
const pageHead = 16

// page returns what a member lacks of one shard, with cells of as many bytes as there is room for, or one, and about
// how many bytes it has.
func (l *Caches) page(want *protocol.Want, q *protocol.WantedShard, room int) (page protocol.ShardPage, size int) {
	size = pageHead
	sh := &l.shards[q.Shard]
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	page = protocol.ShardPage{Epoch: sh.epochIn(want.Generation), Evicted: sh.evicts}
	cells := sh.cells
	switch {
	case page.Epoch < want.Epoch:
		return page, size
	case sh.filled:
	case sh.until != 0 && q.Since <= sh.until:
		cells = sh.former
	default:
		page.Since = sh.since
		return page, size
	}
	page.Has = true
	var rest []*cell
	for n, c := range cells {
		if compareNames(n, q.After) > 0 {
			rest = append(rest, c)
		}
	}
	slices.SortFunc(rest, func(a, b *cell) int { return compareNames(a.Name, b.Name) })
	now := l.Clock.Elapsed()
	for _, c := range rest {
		if size += int(c.size()); size > room && len(page.Cells) > 0 {
			page.More = true
			return page, size
		}
		page.Cells = append(page.Cells, c.out(now))
	}
	page.Traces = sh.latestTraces()
	return page, size + pageHead*len(page.Traces)
}

func compareNames(a, b protocol.Name) int {
	return cmp.Or(cmp.Compare(a.Cache, b.Cache), cmp.Compare(a.Key, b.Key))
}
