package linear

import (
	"cmp"
	"context"
	"slices"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
)

// Serve handles a peer's read, write, replication, scan, commit or shard
// transfer request.
func (l *Caches) Serve(ctx context.Context, req mux.Request) mux.Reply {
	var body []byte
	var err error
	switch req.Op {
	case protocol.OpLinearGet:
		var q protocol.LinearGet
		if q, err = protocol.ReadLinearGet(req.Body); err == nil {
			a := l.serveRead(ctx, &q)
			body = a.Append(nil)
		}
	case protocol.OpLinearWrite:
		var q protocol.LinearWrite
		if q, err = protocol.ReadLinearWrite(req.Body); err == nil {
			q.Value = slices.Clone(q.Value) // The value outlives the request buffer.
			a := l.servePeerWrite(ctx, &q)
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
			a := l.serveScan(ctx, &q)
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

// maxFastValueBytes is the size of the largest value that ServeFast returns.
// ServeFast runs on the connection's reader goroutine, where larger values
// would delay the following requests.
const maxFastValueBytes = 32 << 10

// ServeFast is like Serve, but never blocks. It handles local read hits, load
// keepalives, commit notifications and replicated writes that need no eviction.
// For other requests it returns false.
func (l *Caches) ServeFast(req *mux.Request) (reply mux.Reply, ok bool) {
	switch req.Op {
	case protocol.OpLinearGet:
		q, err := protocol.ReadLinearGet(req.Body)
		if err != nil {
			return reply, false
		}
		shardID := shardOf(q.CacheKey)
		// Handle keepalives on the fast path, so that they get through even
		// when other requests are queued.
		if q.Keepalive {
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
		nodeFull, cacheFull := l.isFull(q.Entry.Cache, int64(entryOverhead+slotOverhead+len(req.Body)))
		if nodeFull || cacheFull {
			return reply, false
		}
		// This call cannot block, because the request's epoch has already been
		// adopted.
		a := l.serveReplicate(context.Background(), &q)
		return mux.Reply{Body: a.Append(req.Scratch)}, true
	}
	return reply, false
}

// awaitEpoch waits up to progressInterval for this member to adopt an epoch
// seen in a peer's request.
func (l *Caches) awaitEpoch(ctx context.Context, epoch uint64) {
	for end := l.Clock.Elapsed() + progressInterval; ctx.Err() == nil && l.Clock.Elapsed() < end; {
		changed := l.Group.Changed()
		if p := l.placement.Load(); p != nil && p.epochNumber() >= epoch {
			return
		}
		l.Group.Renew()
		task.SleepOr(ctx, task.Jitter(progressInterval/2), changed)
	}
}

// serveReplicate stores an entry sent by a primary. It rejects the entry unless
// it was sent in the shard's current epoch. New owners may already have copied
// the shard from this member, so they would miss a late write from an earlier
// epoch.
func (l *Caches) serveReplicate(ctx context.Context, q *protocol.ReplicateRequest) (a protocol.ReplicateResponse) {
	l.awaitEpoch(ctx, q.Epoch)
	e := fromWire(q.Entry, l.Clock.Elapsed())
	e.Value = slices.Clone(e.Value)
	l.trimHistory()
	if e.Flags&protocol.FlagTombstone == 0 {
		l.evictFor(e.Cache, e.size())
	}
	sh := &l.shards[shardOf(e.CacheKey)]
	sh.mu.Lock()
	defer sh.mu.Unlock()
	a.Epoch = sh.epochIn(q.Generation)
	lacksValue := !q.Base.IsZero()
	if old := sh.entries[e.CacheKey]; lacksValue && old != nil && old.Stamp.Version == q.Base {
		e.Value, lacksValue = old.Value, false
	}
	switch {
	case a.Epoch != q.Epoch:
	case sh.since == 0:
		// This member does not store the shard in this epoch, so it
		// acknowledges the entry without storing it.
	case sh.entries[e.CacheKey] == nil && sh.mayHaveRemoved(q.Horizon):
		a.Stale = true
	case lacksValue:
		a.Stale = true
	case !q.Final && !l.fits(e, sh.entries[e.CacheKey]):
		a.Full = true
	default:
		l.put(sh, e)
	}
	return a
}

// applyCommits marks the listed entries as committed.
func (l *Caches) applyCommits(commits []protocol.Commit) {
	for _, k := range commits {
		sh := &l.shards[shardOf(k.CacheKey)]
		sh.mu.Lock()
		l.markCommitted(sh, k.CacheKey, k.Stamp)
		sh.mu.Unlock()
	}
}

const pageBytes = 256 << 10

// serveTransfer returns as many pages of the requested shards as fit in one
// reply. The pages contain no entries until this member has adopted the
// requester's epoch. After adopting it, this member rejects writes from earlier
// epochs, so the requester cannot miss a write.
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

// pageOverhead is the approximate encoded size in bytes of a page header, and
// of each operation record in a page.
const pageOverhead = 16

// buildPage returns the next transfer page of a shard and its approximate size
// in bytes. The page holds as many entries as fit in budget, but at least one
// if any remain.
func (l *Caches) buildPage(
	req *protocol.LinearSync, q *protocol.ShardRequest, budget int,
) (page protocol.ShardPage, size int) {
	size = pageOverhead
	sh := &l.shards[q.Shard]
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	page = protocol.ShardPage{Epoch: sh.epochIn(req.Generation), Evicted: sh.incomplete}
	entries := sh.entries
	switch {
	case page.Epoch < req.Epoch:
		return page, size
	case q.Fragment:
		entries = sh.fragment
	case sh.synced:
	case sh.orphanedAt != 0 && q.Since <= sh.orphanedAt:
		entries = sh.orphaned
	default:
		page.Since, page.OrphanedAt, page.FragmentEpoch = sh.since, sh.orphanedAt, sh.fragmentEpoch()
		return page, size
	}
	page.Complete = true
	var rest []*entry
	for n, e := range entries {
		if compareNames(n, q.After) > 0 && (!q.Fragment || e.Stamp.Epoch >= q.Since) {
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
	sh.addHistory(&page, now)
	return page, size + pageOverhead*len(page.OpRecords)
}

func compareNames(a, b protocol.CacheKey) int {
	return cmp.Or(cmp.Compare(a.Cache, b.Cache), cmp.Compare(a.Key, b.Key))
}
