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

// A cache is listed in the order of the hashes of its keys, which is the order of
// the shards and is the same on all members. The owners of a shard evict
// independently, so all of them are asked and their answers are merged.

const (
	maxScanTime  = 20 * time.Millisecond // after which a member answers with what it has
	maxScanBytes = 128 << 10             // of keys and values in one reply, unless one alone is larger
	// scanSpare is how many more keys than its share a member is asked for: what others have
	// beyond the last of them is of no use.
	scanExtraKeys = 16
)

// A Found is a key that has a value.
type ScanItem struct {
	protocol.Cursor
	Entry protocol.Entry // zero unless values were wanted
}

// Scan returns keys of a cache that have a value, in their order from a place on, and the place to
// go on from; zero: that was all. There are about as many as most, or as one reply has. That their
// values are wanted is no use of them.
func (rd *Reader) Scan(ctx context.Context, ns *store.Namespace, from protocol.Cursor, limit int, values bool) (found []ScanItem, next protocol.Cursor, err error) {
	return rd.scanShards(ctx, ns, shardsFrom(from), from, limit, values)
}

// scanShards is Scan for the given shards, none of which lies before from.
func (rd *Reader) scanShards(ctx context.Context, ns *store.Namespace, shardSet protocol.ShardSet, from protocol.Cursor, limit int, values bool) (found []ScanItem, next protocol.Cursor, err error) {
	var mu sync.Mutex
	all := shardSet.Len()
	limit = min(limit, protocol.MaxScanKeys)
	err = rd.eachOwner(ctx, shardSet, func(ctx context.Context, m ring.Member, shards *protocol.ShardSet) ([]int, error) {
		share := limit*shards.Len()/all + scanExtraKeys
		s, err := rd.scanMember(ctx, m, ns, &protocol.Scan{Cache: ns.Name, From: from, Limit: share, Shards: *shards, Values: values})
		if err != nil {
			return nil, err
		}
		if values && len(s.Entries) != len(s.Keys) {
			return nil, fmt.Errorf("%w: %s gives no values with keys", protocol.ErrUnavailable, m)
		}
		mu.Lock()
		defer mu.Unlock()
		for i, key := range s.Keys {
			f := ScanItem{Cursor: protocol.Cursor{Hash: ring.Hash(ns.Keyspace, key), Key: key}}
			if values {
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
		return cmp.Or(a.Compare(b.Cursor), b.Entry.Order.Compare(a.Entry.Order)) // the newest copy first
	})
	found = slices.CompactFunc(found, func(a, b ScanItem) bool { return a.Cursor == b.Cursor })
	if next != (protocol.Cursor{}) {
		end, _ := slices.BinarySearchFunc(found, next, func(f ScanItem, p protocol.Cursor) int { return f.Compare(p) })
		clear(found[end:])
		found = found[:end]
	}
	return found, next, nil
}

// Count returns the number of keys of a cache that have a value on some owner.
// Each owner counts its shards. The keys of a shard are listed only if its owners
// hold different keys.
func (rd *Reader) Count(ctx context.Context, ns *store.Namespace) (total int, err error) {
	var mu sync.Mutex
	var answered, differing protocol.ShardSet
	counts := make([]protocol.ShardCount, ring.Shards)
	err = rd.eachOwner(ctx, shardsFrom(protocol.Cursor{}), func(ctx context.Context, m ring.Member, shards *protocol.ShardSet) (refused []int, err error) {
		here, counted := make(map[int]protocol.ShardCount), *shards
		for q := (protocol.Scan{Cache: ns.Name, Shards: *shards}); ; {
			s, err := rd.scanMember(ctx, m, ns, &q)
			if err != nil {
				return nil, err
			}
			for _, c := range s.Counts {
				here[c.Shard] = c
			}
			refused = append(refused, s.Rejected...)
			if q.From = s.Next; s.Next == (protocol.Cursor{}) {
				break
			}
		}
		for _, shard := range refused {
			counted.Remove(shard)
		}
		mu.Lock()
		defer mu.Unlock()
		for shard := range counted.All() {
			if answered.Has(shard) && counts[shard] != here[shard] {
				differing.Add(shard)
			}
			answered.Add(shard)
			counts[shard] = here[shard]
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
		found, next, err := rd.scanShards(ctx, ns, differing, from, protocol.MaxScanKeys, false)
		if err != nil {
			return 0, err
		}
		if total, from = total+len(found), next; next == (protocol.Cursor{}) {
			break
		}
		for shard := range ring.ShardOfHash(next.Hash) {
			differing.Remove(shard)
		}
	}
	return total, nil
}

// A shardQuery asks a member about some of its shards. It returns the shards that
// the member has not synced. With an error it returns the shards that remain
// unanswered, or nil for all of them.
type shardQuery func(ctx context.Context, m ring.Member, shards *protocol.ShardSet) (refused []int, err error)

// eachOwner runs a query on all reachable owners of the given shards. It succeeds
// if at least one owner of each shard answers, and retries as EachShard does.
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
		if owned.Len() == 0 || m.Incarnation != rd.local.Incarnation && !rd.peers.Healthy(m.Member) {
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

// EachShard runs a query on one owner of each shard, the first that answers. The
// primary is tried first, because a value that it has just loaded may not have
// reached the replicas.
func (rd *Reader) EachShard(ctx context.Context, pending protocol.ShardSet, query shardQuery) error {
	var last, remoteErr error
	tried := make(map[int]int) // how many owners of a shard were asked in vain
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
					last, remoteErr = err, cmp.Or(remoteErr, protocol.DefinitiveError(err))
				}
				for _, shard := range refused {
					pending.Add(shard)
					tried[shard]++
				}
			})
		}
		wg.Wait()
		if pending.Len() < before { // some owners answer, however long that takes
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
				last = fmt.Errorf("%w: no owner of %d shards holds all of them", protocol.ErrUnavailable, pending.Len())
			}
			return last
		case len(groups.All) == 0: // all owners were asked
			rd.local.AwaitViewChange(ctx, v)
			clear(tried)
		}
	}
}

// shardsByOwner sorts shards by the owner that is to be asked about them. lost are those of which
// all owners were asked.
func (rd *Reader) shardsByOwner(v *cluster.View, pending *protocol.ShardSet, tried map[int]int) (groups cluster.Batches[ring.Member, int], exhausted protocol.ShardSet) {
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

// scanAt asks a member, or this node.
func (rd *Reader) scanMember(ctx context.Context, m ring.Member, ns *store.Namespace, q *protocol.Scan) (protocol.ScanResponse, error) {
	if m.Incarnation == rd.local.Incarnation {
		return rd.scanLocal(ns, q), nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	monitor := rd.peers.Watch(m, func(*peer.Watch) { cancel() })
	defer monitor.Stop()
	ctx, endSpan := rd.local.Trace(ctx, tracing.Span{Op: "scan", Cache: ns.Name, Peer: m.Name})
	reply, err := rd.peers.Call(ctx, m, mux.Request{Op: protocol.OpScan, Body: q.Append(nil)}, func(mux.Reply) { monitor.Stop() })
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

// ServeScan answers a peer that goes through a cache.
func (rd *Reader) ServeScan(ctx context.Context, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	q, err := protocol.ReadScan(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := rd.store.NamespaceForRequest(q.Cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	s, t := rd.scanLocal(ns, &q), protocol.NewEntryCodec(&rd.local.Skew, 0)
	body := s.Append(nil, &t)
	if err := peer.ReserveReply(ctx, &req, len(body), progress); err != nil {
		return peer.ErrorReply(err)
	}
	if len(body) > mux.MaxFrameBody {
		progress(mux.Reply{Code: protocol.ProgressWorking})
	}
	return mux.Reply{Body: body}
}

// scanHere looks into the shards of this node.
func (rd *Reader) scanLocal(ns *store.Namespace, q *protocol.Scan) (s protocol.ScanResponse) {
	v, start := rd.local.View.Load(), rd.local.Clock.Elapsed()
	size, scanned := 0, false
	for shard := ring.ShardOfHash(q.From.Hash); shard < ring.Shards; shard++ {
		switch {
		case !q.Shards.Has(shard):
			continue
		case v.ReplicaIndex(rd.local.Incarnation, shard) < 0 || !rd.shards.Synced(shard):
			s.Rejected = append(s.Rejected, shard)
			continue
		case scanned && rd.local.Clock.Elapsed()-start > maxScanTime || q.Limit > 0 && len(s.Keys) >= q.Limit:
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
		keys, next := rd.store.Keys(ns, shard, q.From, q.Limit-len(s.Keys))
		for _, key := range keys {
			var e protocol.Entry
			if q.Values {
				held := false
				if e, held = rd.store.Peek(ns, key); !held || !e.IsValue() {
					continue // it is gone since
				}
			}
			if size += len(key) + len(e.Value); size > maxScanBytes && len(s.Keys) > 0 {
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
