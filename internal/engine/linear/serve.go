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
	case protocol.OpLinearGet:
		var q protocol.LinearGet
		if q, err = protocol.ReadLinearGet(req.Body); err == nil {
			a := l.find(ctx, &q)
			body = a.Append(nil)
		}
	case protocol.OpLinearWrite:
		var q protocol.LinearWrite
		if q, err = protocol.ReadLinearWrite(req.Body); err == nil {
			q.Value = slices.Clone(q.Value) // it outlives the request
			a := protocol.Response{Kind: protocol.ResponseExpired, Clock: l.Clock.Elapsed()}
			if !l.isRequestExpired(&q) {
				a = l.change(ctx, &q)
			}
			body = a.Append(nil)
		}
	case protocol.OpReplicate:
		var q protocol.ReplicateRequest
		if q, err = protocol.ReadReplicateRequest(req.Body); err == nil {
			a := l.serveReplicate(ctx, &q)
			body = a.Append(nil)
		}
	case protocol.OpLinearScan:
		var q protocol.LinearScan
		if q, err = protocol.ReadLinearScan(req.Body); err == nil {
			a := l.list(&q)
			body = a.Append(nil)
		}
	case protocol.OpCommit:
		var known []protocol.Commit
		if known, err = protocol.ReadCommits(req.Body); err == nil {
			l.applyCommits(known)
		}
	default:
		var q protocol.LinearSync
		if q, err = protocol.ReadLinearSync(req.Body); err == nil {
			body = protocol.EncodeShardPages(l.serveTransfer(ctx, &q))
		}
	}
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	return mux.Reply{Body: body}
}

// fastValue is the largest value that is handed out by the goroutine that reads a connection: larger ones would
// hold up the requests behind.
const maxFastValueBytes = 32 << 10

// ServeFast is Serve for what takes no waiting: a value that is here, a write that there is room for, and notes.
func (l *Caches) ServeFast(req *mux.Request) (reply mux.Reply, ok bool) {
	switch req.Op {
	case protocol.OpLinearGet:
		q, err := protocol.ReadLinearGet(req.Body)
		if err != nil {
			return reply, false
		}
		shardID := shardOf(q.CacheKey)
		if q.Keepalive { // also when others wait for room for their requests
			a := l.renewLoad(&l.shards[shardID], &q)
			return mux.Reply{Body: a.Append(req.Scratch)}, true
		}
		e, ok := l.readLocal(&l.shards[shardID], &q)
		if !ok || len(e.Value) > maxFastValueBytes {
			return reply, false
		}
		a := readResponse(q.Epoch, e, l.Clock.Elapsed())
		return mux.Reply{Body: a.Append(req.Scratch)}, true
	case protocol.OpCommit:
		known, err := protocol.ReadCommits(req.Body)
		if err == nil {
			l.applyCommits(known)
		}
		return reply, err == nil
	case protocol.OpReplicate:
		q, err := protocol.ReadReplicateRequest(req.Body)
		p := l.placement.Load()
		if err != nil || p == nil || p.epochNumber() < q.Epoch {
			return reply, false
		}
		if nodeFull, cacheFull := l.isFull(q.Entry.Cache, int64(entryOverhead+len(req.Body))); nodeFull || cacheFull {
			return reply, false
		}
		a := l.serveReplicate(context.Background(), &q) // it does not wait for a later epoch
		return mux.Reply{Body: a.Append(req.Scratch)}, true
	}
	return reply, false
}

// await waits for a moment until this member goes by an epoch of which another one told.
func (l *Caches) awaitEpoch(ctx context.Context, epoch uint64) {
	for end := l.Clock.Elapsed() + progressInterval; ctx.Err() == nil && l.Clock.Elapsed() < end; {
		changed := l.Group.Changed()
		if p := l.placement.Load(); p != nil && p.epochNumber() >= epoch {
			return
		}
		l.Group.Renew()
		waitBackoff(ctx, changed, progressInterval/2)
	}
}

// hold takes a cell that a primary sends. It takes none of a primary that goes by an earlier epoch: other
// members may have got their copies from this one by now.
func (l *Caches) serveReplicate(ctx context.Context, q *protocol.ReplicateRequest) (a protocol.ReplicateResponse) {
	l.awaitEpoch(ctx, q.Epoch)
	e := fromWire(q.Entry, l.Clock.Elapsed())
	e.Value = slices.Clone(e.Value)
	if e.Flags&protocol.FlagTombstone == 0 {
		l.evictFor(e, e.size())
	}
	sh := &l.shards[shardOf(e.CacheKey)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	a.Epoch = sh.epochIn(q.Generation)
	switch {
	case a.Epoch != q.Epoch:
	case sh.since == 0: // it answers by this epoch, in which it does not hold the shard
	case !q.Final && !l.fits(e, sh.entries[e.CacheKey]):
		a.Full = true
	default:
		l.put(sh, e)
	}
	return a
}

// know notes which cells all their holders have.
func (l *Caches) applyCommits(commits []protocol.Commit) {
	for _, k := range commits {
		sh := &l.shards[shardOf(k.CacheKey)]
		sh.mu.Lock()
		sh.markCommitted(k.CacheKey, k.Stamp)
		sh.mu.Unlock()
	}
}

const pageBytes = 256 << 10

// give gives a member what it lacks of shards that it comes to hold, as much as fits a reply. From then on this
// member takes nothing that was sent by an earlier epoch than the asker's: so the asker misses nothing.
func (l *Caches) serveTransfer(ctx context.Context, q *protocol.LinearSync) (pages []protocol.ShardPage) {
	l.awaitEpoch(ctx, q.Epoch)
	sentInUse := false
	for size, i := 0, 0; i < len(q.Shards) && size < pageBytes; i++ {
		page, bytes := l.buildPage(q, &q.Shards[i], pageBytes-size)
		if page.Complete && !sentInUse {
			page.UsedCaches, sentInUse = l.cachesInUse(), true
		}
		pages = append(pages, page)
		size += bytes
	}
	return pages
}

// pageHead is about what a page takes beside its cells, and each operation on it.
const pageOverhead = 16

// page returns what a member lacks of one shard, with cells of as many bytes as there is room for, or one, and about
// how many bytes it has.
func (l *Caches) buildPage(want *protocol.LinearSync, q *protocol.ShardRequest, budget int) (page protocol.ShardPage, size int) {
	size = pageOverhead
	sh := &l.shards[q.Shard]
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	page = protocol.ShardPage{Epoch: sh.epochIn(want.Generation), Evicted: sh.incomplete}
	entries := sh.entries
	switch {
	case page.Epoch < want.Epoch:
		return page, size
	case sh.synced:
	case sh.orphanedAt != 0 && q.Since <= sh.orphanedAt:
		entries = sh.orphaned
	default:
		page.Since = sh.since
		return page, size
	}
	page.Complete = true
	var rest []*entry
	for n, e := range entries {
		if compareNames(n, q.After) > 0 {
			rest = append(rest, e)
		}
	}
	slices.SortFunc(rest, func(a, b *entry) int { return compareNames(a.CacheKey, b.CacheKey) })
	now := l.Clock.Elapsed()
	for _, e := range rest {
		if size += int(e.size()); size > budget && len(page.Entries) > 0 {
			page.More = true
			return page, size
		}
		page.Entries = append(page.Entries, e.toWire(now))
	}
	page.OpRecords = sh.recentOps()
	return page, size + pageOverhead*len(page.OpRecords)
}

func compareNames(a, b protocol.CacheKey) int {
	return cmp.Or(cmp.Compare(a.Cache, b.Cache), cmp.Compare(a.Key, b.Key))
}
