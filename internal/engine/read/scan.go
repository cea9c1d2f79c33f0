package read

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/tracing"
)

// A scan returns keys in hash order, which is also shard order and is the same
// on all members. The owners of a shard evict loaded values independently, so a
// scan queries all of them and merges their responses.

const (
	// maxScanTime is how long a member scans before it returns a partial page.
	maxScanTime = 20 * time.Millisecond
	// maxScanBytes limits the total size of the keys and values in one reply. A
	// reply with a single entry may exceed it.
	maxScanBytes = 128 << 10
	// scanExtraKeys is the number of keys requested from each member beyond its
	// proportional share of a page. Extra keys make short responses less
	// likely. The merged page must end where the shortest response ends, and
	// any later keys from the other members are wasted.
	scanExtraKeys = 16
)

// A ScanItem is a key returned by Scan.
type ScanItem struct {
	protocol.Cursor
	Entry protocol.Entry // zero unless values were requested
}

// Scan returns one page of the keys that q selects, in hash order. It ignores
// q.Shards. It also returns the cursor of the next page, which is zero at the end
// of the cache. A page has roughly q.Limit keys, or fewer if a reply is full.
// Returning an entry does not count as an access to it.
func (rd *Reader) Scan(ctx context.Context, ns *store.Namespace, q protocol.Scan) ([]ScanItem, protocol.Cursor, error) {
	q.Shards = shardsFrom(q.From)
	return rd.scanShards(ctx, ns, q)
}

// scanShards is like Scan, but covers only q.Shards. None of these shards may lie
// before the starting cursor.
func (rd *Reader) scanShards(
	ctx context.Context, ns *store.Namespace, q protocol.Scan,
) (found []ScanItem, next protocol.Cursor, err error) {
	var mu sync.Mutex
	err = rd.eachOwner(ctx, q.Shards, func(
		ctx context.Context, m ring.Member, shards *protocol.ShardSet,
	) ([]int, error) {
		part := q
		part.Limit = q.Limit*shards.Len()/q.Shards.Len() + scanExtraKeys
		part.Shards = *shards
		s, err := rd.scanMember(ctx, m, ns, &part)
		if err != nil {
			return nil, err
		}
		if q.Values && len(s.Entries) != len(s.Keys) {
			return nil, fmt.Errorf("%w: scan response from %s is missing values", protocol.ErrUnavailable, m)
		}
		mu.Lock()
		defer mu.Unlock()
		for i, key := range s.Keys {
			f := ScanItem{Hash: ring.Hash(ns.Keyspace, key), Key: key}
			if q.Values {
				f.Entry = s.Entries[i]
			}
			found = append(found, f)
		}
		if s.Next != (protocol.Cursor{}) && (next == protocol.Cursor{} || s.Next.Compare(next) < 0) {
			next = s.Next
		}
		return s.Rejected, nil
	})
	if err != nil {
		return nil, protocol.Cursor{}, err
	}
	slices.SortFunc(found, func(a, b ScanItem) int {
		// Sort the newest copy of a key first, so that CompactFunc keeps it.
		return cmp.Or(a.Compare(b.Cursor), b.Entry.Order.Compare(a.Entry.Order))
	})
	found = slices.CompactFunc(found, func(a, b ScanItem) bool { return a.Cursor == b.Cursor })
	if next != (protocol.Cursor{}) {
		end, _ := slices.BinarySearchFunc(found, next, func(f ScanItem, p protocol.Cursor) int {
			return f.Compare(p)
		})
		clear(found[end:])
		found = found[:end]
	}
	return found, next, nil
}

// Count returns the number of keys in a cache that have a value on at least one
// owner. Each owner counts the keys in its shards. A shard is scanned key by
// key only if its owners have different sets of keys.
func (rd *Reader) Count(ctx context.Context, ns *store.Namespace) (total int, err error) {
	var mu sync.Mutex
	var answered, differing protocol.ShardSet
	counts := make([]protocol.ShardCount, ring.Shards)
	err = rd.eachOwner(ctx, shardsFrom(protocol.Cursor{}), func(
		ctx context.Context, m ring.Member, shards *protocol.ShardSet,
	) (refused []int, err error) {
		memberCounts := make(map[int]protocol.ShardCount)
		counted := *shards
		for q := (protocol.Scan{Cache: ns.Name, Shards: *shards}); ; {
			s, err := rd.scanMember(ctx, m, ns, &q)
			if err != nil {
				return nil, err
			}
			for _, c := range s.Counts {
				memberCounts[c.Shard] = c
			}
			refused = append(refused, s.Rejected...)
			q.From = s.Next
			if s.Next == (protocol.Cursor{}) {
				break
			}
		}
		for _, shard := range refused {
			counted.Remove(shard)
		}
		mu.Lock()
		defer mu.Unlock()
		for shard := range counted.All() {
			if answered.Has(shard) && counts[shard] != memberCounts[shard] {
				differing.Add(shard)
			}
			answered.Add(shard)
			counts[shard] = memberCounts[shard]
		}
		return refused, nil
	})
	if err != nil {
		return 0, err
	}
	for shard, c := range counts {
		if !differing.Has(shard) {
			total += c.Keys
		}
	}
	for from := (protocol.Cursor{}); differing.Len() > 0; {
		q := protocol.Scan{Cache: ns.Name, From: from, Limit: protocol.MaxScanKeys, Shards: differing}
		found, next, err := rd.scanShards(ctx, ns, q)
		if err != nil {
			return 0, err
		}
		total += len(found)
		from = next
		if next == (protocol.Cursor{}) {
			break
		}
		for shard := range ring.ShardOfHash(next.Hash) {
			differing.Remove(shard)
		}
	}
	return total, nil
}

// A shardQuery sends a request about some shards to a member, and returns the
// shards that the member refused because it has not synced them. On error, the
// query returns the shards that remain unanswered, or nil if none was answered.
type shardQuery func(ctx context.Context, m ring.Member, shards *protocol.ShardSet) (refused []int, err error)

// eachOwner runs query on all reachable owners of the given shards. It succeeds
// if at least one owner of each shard responds. The remaining shards are
// retried with EachShard.
func (rd *Reader) eachOwner(ctx context.Context, shards protocol.ShardSet, query shardQuery) error {
	rd.local.Pauses.Check()
	v := rd.local.View.Load()
	var mu sync.Mutex
	var calls sync.WaitGroup
	var refusal error
	unanswered := shards
	for _, m := range v.Members {
		var owned protocol.ShardSet
		for shard := range shards.All() {
			if v.Owns(m.Incarnation, shard) {
				owned.Add(shard)
			}
		}
		if owned.Len() == 0 {
			continue
		}
		isReachable := m.Incarnation == rd.local.Incarnation || rd.peers.Healthy(m.Member)
		if !isReachable {
			continue
		}
		calls.Go(func() {
			refused, err := query(ctx, m.Member, &owned)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				refusal = cmp.Or(refusal, protocol.DefinitiveError(err), ctx.Err())
				return
			}
			for _, shard := range refused {
				owned.Remove(shard)
			}
			for shard := range owned.All() {
				unanswered.Remove(shard)
			}
		})
	}
	calls.Wait()
	if refusal != nil {
		return refusal
	}
	return rd.EachShard(ctx, unanswered, query)
}

func shardsFrom(from protocol.Cursor) (shards protocol.ShardSet) {
	for shard := ring.ShardOfHash(from.Hash); shard < ring.Shards; shard++ {
		shards.Add(shard)
	}
	return shards
}

// EachShard runs query on one owner of each shard, failing over to the next
// owner until a query succeeds. The primary is tried first, because a value
// that the primary has just loaded may not have reached the replicas.
func (rd *Reader) EachShard(ctx context.Context, pending protocol.ShardSet, query shardQuery) error {
	var last, remoteErr error
	tried := make(map[int]int) // number of failed owners per shard
	for start := rd.local.Clock.Elapsed(); ; {
		if rd.local.Ctx.Err() != nil {
			return protocol.ErrClosed
		}
		rd.local.Pauses.Check()
		v := rd.local.View.Load()
		before := pending.Len()
		groups, exhausted := rd.shardsByOwner(v, &pending, tried)
		var mu sync.Mutex
		var wg sync.WaitGroup
		pending = exhausted
		for _, g := range groups.All {
			var shards protocol.ShardSet
			for _, shard := range g.Items {
				shards.Add(shard)
			}
			wg.Go(func() {
				refused, err := query(ctx, g.To, &shards)
				if err != nil && refused == nil {
					refused = g.Items
				}
				mu.Lock()
				defer mu.Unlock()
				if err != nil {
					last = err
					remoteErr = cmp.Or(remoteErr, protocol.DefinitiveError(err))
				}
				for _, shard := range refused {
					pending.Add(shard)
					tried[shard]++
				}
			})
		}
		wg.Wait()
		// Restart the timeout as long as the queries make progress.
		if pending.Len() < before {
			start = rd.local.Clock.Elapsed()
		}
		switch {
		case pending == (protocol.ShardSet{}):
			return nil
		case remoteErr != nil:
			return remoteErr
		case ctx.Err() != nil:
			return ctx.Err()
		case rd.local.Clock.Elapsed()-start > rd.local.Timeouts.Failover:
			if last == nil {
				last = fmt.Errorf("%w: %d shards have no owner with a complete copy",
					protocol.ErrUnavailable, pending.Len())
			}
			return last
		case len(groups.All) == 0: // every owner has been tried
			rd.local.AwaitViewChange(ctx, v)
			clear(tried)
		}
	}
}

// shardsByOwner groups the pending shards by the next owner to try. exhausted
// holds the shards whose owners have all been tried.
func (rd *Reader) shardsByOwner(
	v *cluster.View, pending *protocol.ShardSet, tried map[int]int,
) (groups cluster.Batches[ring.Member, int], exhausted protocol.ShardSet) {
	var buf [protocol.MaxReplicationFactor]ring.Member
	for shard := range ring.Shards {
		if !pending.Has(shard) {
			continue
		}
		owners := v.AppendMembers(buf[:0], v.Current, shard)
		if i := tried[shard]; i < len(owners) {
			groups.Add(owners[i], shard, 0)
		} else {
			exhausted.Add(shard)
		}
	}
	return groups, exhausted
}

// scanMember runs a scan request on member m, which may be this node.
func (rd *Reader) scanMember(
	ctx context.Context, m ring.Member, ns *store.Namespace, q *protocol.Scan,
) (protocol.ScanResponse, error) {
	if m.Incarnation == rd.local.Incarnation {
		s := rd.scanLocal(ns, q)
		return s, rd.store.CheckOpen()
	}
	ctx, endSpan := rd.local.Trace(ctx, tracing.Span{Op: "scan", Cache: ns.Name, Peer: m.Name})
	req := mux.Request{Op: protocol.OpScan, Body: q.Append(nil)}
	reply, err := rd.peers.Call(ctx, m, req, rd.ownerWait())
	endSpan(err)
	switch {
	case err == nil && reply.Code != protocol.ReplyOK:
		err = peer.ReplyError(reply)
	case err == nil:
		t := protocol.NewEntryCodec(&rd.local.Skew, m.Incarnation)
		return protocol.ReadScanResponse(reply.Body, &t)
	}
	return protocol.ScanResponse{}, peer.PermanentError(m, err)
}

// ServeScan handles a peer's OpScan request.
func (rd *Reader) ServeScan(ctx context.Context, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	q, err := protocol.ReadScan(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := rd.store.NamespaceForRequest(q.Cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	s := rd.scanLocal(ns, &q)
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	body := s.Append(nil, &t)
	if err := peer.ReserveReply(ctx, &req, len(body), progress); err != nil {
		return peer.ErrorReply(err)
	}
	if len(body) > mux.MaxFrameBody {
		progress(mux.Reply{Code: protocol.ProgressWorking})
	}
	return mux.Reply{Body: body}
}

// scanLocal runs a scan request against the local store. If q.Limit is 0, it
// returns the number of keys in each shard instead of the keys.
func (rd *Reader) scanLocal(ns *store.Namespace, q *protocol.Scan) (s protocol.ScanResponse) {
	v := rd.local.View.Load()
	start := rd.local.Clock.Elapsed()
	size := 0
	scanned := false
	for shard := ring.ShardOfHash(q.From.Hash); shard < ring.Shards; shard++ {
		switch {
		case !q.Shards.Has(shard):
			continue
		case v.ReplicaIndex(rd.local.Incarnation, shard) < 0 || !rd.shards.Synced(shard):
			s.Rejected = append(s.Rejected, shard)
			continue
		}
		outOfTime := scanned && rd.local.Clock.Elapsed()-start > maxScanTime
		pageIsFull := q.Limit > 0 && len(s.Keys) >= q.Limit
		if outOfTime || pageIsFull {
			s.Next = protocol.Cursor{Hash: ring.FirstHash(shard)}
			return s
		}
		scanned = true
		if q.Limit == 0 {
			if count := rd.store.Count(ns, shard); count.Keys > 0 {
				s.Counts = append(s.Counts, count)
			}
			continue
		}
		keys, next := rd.store.Keys(ns, shard, q.Prefix, q.From, q.Limit-len(s.Keys))
		for _, key := range keys {
			var e protocol.Entry
			if q.Values {
				found := false
				e, found = rd.store.PeekFresh(ns, key)
				if !found || !e.IsValue() {
					continue // removed since the keys were listed
				}
			}
			size += len(key) + e.ValueLen()
			if size > maxScanBytes && len(s.Keys) > 0 {
				next = protocol.Cursor{Hash: ring.Hash(ns.Keyspace, key), Key: key}
				break
			}
			s.Keys = append(s.Keys, key)
			if q.Values {
				s.Entries = append(s.Entries, e)
			}
		}
		if next != (protocol.Cursor{}) {
			s.Next = next
			return s
		}
	}
	return s
}
