package clustertest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/gossip"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/parts"
)

// Internals gives tests access to node state that the public API does not
// expose.
type Internals struct{ parts.Parts }

// InternalsOf returns the internals of a node.
func InternalsOf(n *peercache.Node) Internals { return Internals{parts.Of(n)} }

// ringMember converts a member to its internal form.
func ringMember(m peercache.Member) ring.Member {
	return ring.Member{
		Name:        m.Name,
		Addr:        m.Addr,
		Zone:        m.Zone,
		Weight:      m.Weight,
		State:       ring.State(m.State),
		Incarnation: m.Incarnation,
	}
}

// RequestView sends m a request for its membership view, over the connection
// that the node uses for ordinary requests. The response is discarded.
func (n Internals) RequestView(ctx context.Context, m peercache.Member) error {
	conn, err := n.Peers.Conn(ctx, ringMember(m))
	// Retry a dropped connection, as regular calls do.
	for errors.Is(err, peer.ErrDialAborted) {
		conn, err = n.Peers.Conn(ctx, ringMember(m))
	}
	if err != nil {
		return err
	}
	reply, err := conn.Call(ctx, mux.Request{Op: protocol.OpView, Body: wire.AppendUint64(nil, 0)}, nil)
	if err == nil && reply.Code != protocol.ReplyOK {
		err = fmt.Errorf("unexpected reply code %d", reply.Code)
	}
	return err
}

// Inbound returns the number of unauthenticated inbound connections and the
// total number of inbound connections that were upgraded from HTTP.
func (n Internals) Inbound() (unauthenticated, all int) { return n.Peers.Inbound.Counts() }

// SetMaxInbound limits the number of inbound connections.
func (n Internals) SetMaxInbound(limit int) { n.Peers.Inbound.MaxConns.Store(int64(limit)) }

// ReceivingBytes returns the total size of the request bodies being received.
func (n Internals) ReceivingBytes() int { in, _, _ := n.Peers.BytesInFlight(); return in }

// SendingBytes returns the total size of the replies being sent.
func (n Internals) SendingBytes() int { _, out, _ := n.Peers.BytesInFlight(); return out }

// InFlightLimit returns the limit that applies to each of ReceivingBytes and
// SendingBytes.
func (n Internals) InFlightLimit() int { _, _, limit := n.Peers.BytesInFlight(); return limit }

// SendPacket sends an empty gossip packet to m. An error means that m is known
// to be gone.
func (n Internals) SendPacket(m peercache.Member) error {
	return n.Peers.Send(gossip.Peer{Name: local.GossipName(m.Incarnation), Addr: m.Addr}, nil)
}

// Disconnect closes all of the node's outbound connections.
func (n Internals) Disconnect() { n.Peers.Disconnect() }

// Reachable reports whether m is reachable. It waits up to a second for a fresh
// result.
func (n Internals) Reachable(ctx context.Context, m peercache.Member) bool {
	return n.Peers.AwaitReachable(ctx, []ring.Member{ringMember(m)}, n.Local.Clock.Elapsed(), time.Second)
}

// PeerCount returns the number of peers in the node's connection pool,
// including peers that are currently disconnected.
func (n Internals) PeerCount() int { return len(n.Peers.All()) }

// SetMaxBody sets the size above which the node omits values from shard
// transfers and repairs.
func (n Internals) SetMaxBody(limit int) { n.Shards.MaxBody = func() int { return limit } }

// A ServeFunc is the Serve method of a [peer.Handler].
type ServeFunc func(ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool) mux.Reply

// ReplaceServe makes serve handle the peer requests that the node's fast path has
// declined.
func (n Internals) ReplaceServe(serve ServeFunc) {
	n.Peers.Inbound.SetHandler(replacedServe{n.Peers.Inbound.Handler(), serve})
}

type replacedServe struct {
	peer.Handler
	serve ServeFunc
}

func (h replacedServe) Serve(
	ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool,
) mux.Reply {
	return h.serve(ctx, from, req, progress)
}

// Namespace returns the node's namespace for a cache, creating it if necessary.
// It returns nil if the namespace cannot be created.
func (n Internals) Namespace(cache string) *store.Namespace {
	ns, err := n.Store.Namespace(cache)
	if err != nil {
		return nil
	}
	return ns
}

// ClearLocally applies a Clear of a cache to this node only, as if its watermark had not yet
// reached the other owners.
func (n Internals) ClearLocally(cache string) {
	n.Shards.ApplyClear(n.Namespace(cache), n.Local.HLC.Next(), UpTo(ring.Shards))
}

// StartCompressing makes the node compress the values that it loads for a cache, as it
// does once its memory is half full.
func (n Internals) StartCompressing(cache string) {
	n.Namespace(cache).Registration.Load().Compresses.Store(true)
}

// Peek returns the node's local entry for a key, if there is one.
func (n Internals) Peek(cache, key string) (protocol.Entry, bool) {
	if ns := n.Namespace(cache); ns != nil {
		return n.Store.Peek(ns, key)
	}
	return protocol.Entry{}, false
}

// CacheUsage returns the node's size limit for a cache and the number of bytes
// that the cache uses on the node.
func (n Internals) CacheUsage(cache string) (limit, held int64) {
	ns := n.Namespace(cache)
	if ns == nil {
		return 0, 0
	}
	st := n.Store.Entries.NamespaceStats(ns.ID)
	return st.MaxBytes, st.Bytes
}

// Dump maps each key of a cache in the node's own shards to a description of
// its version, flags and value. Expired entries are omitted.
func (n Internals) Dump(cache string) map[string]string {
	ns := n.Namespace(cache)
	if ns == nil {
		return nil
	}
	v := n.Local.View.Load()
	held := make(map[string]string)
	for shard := range ring.Shards {
		if !v.Owns(n.Local.Incarnation, shard) {
			continue
		}
		for it := n.Store.Entries.Iterate(uint16(shard)); it.Next(); {
			e := it.Entry()
			if e.Namespace != ns.ID || (e.Expires != 0 && e.Expires <= n.Local.Clock.Elapsed()) {
				continue
			}
			held[string(e.Bytes)] = describe(store.OrderOf(e.Version), e.Flags, e.Value)
		}
	}
	return held
}

// Describe returns the version, flags and value of the node's local entry for a
// key, or "" if there is no entry.
func (n Internals) Describe(cache, key string) string {
	e, ok := n.Peek(cache, key)
	if !ok {
		return ""
	}
	return describe(e.Order, e.Flags, e.Value)
}

func describe(o version.Order, flags uint8, value []byte) string {
	return fmt.Sprintf("%v/%v flags %d: %q", o.Write, o.Load, flags, value)
}

// ExpiresIn returns the remaining TTL of the node's local entry for a key, and
// whether the entry exists. The TTL is 0 if the entry does not expire.
func (n Internals) ExpiresIn(cache, key string) (time.Duration, bool) {
	e, ok := n.Peek(cache, key)
	if !ok || e.Expires == 0 {
		return 0, ok
	}
	return e.Expires - n.Local.Clock.Elapsed(), true
}

// Synced reports whether all of the node's shards are synced.
func (n Internals) Synced() bool { return n.Shards.MembershipSyncCount() == 0 }

// LoadsInFlight returns the number of in-flight loads on the node that new
// requests can share.
func (n Internals) LoadsInFlight() int { return n.Loader.InFlight() }

// RaiseGCWatermark raises the GC watermark of a key's whole shard to the
// current time. A node does this when it drops a recently written entry and has
// no room to record a watermark for that key alone. The test thus simulates the
// loss of another key in the same shard.
func (n Internals) RaiseGCWatermark(cache, key string) {
	shard := ring.ShardOf(n.Namespace(cache).Keyspace, key)
	n.Store.MergeGCWatermarks(shard, version.Watermarks{All: n.Local.HLC.Next()})
}

// Evict simulates the eviction of a key from the node. It panics if the node
// has no entry for the key.
func (n Internals) Evict(cache, key string) {
	ns := n.Namespace(cache)
	e, ok := n.Store.Peek(ns, key)
	if !ok {
		panic("clustertest: no entry to evict")
	}
	shard := ring.ShardOf(ns.Keyspace, key)
	n.Store.Entries.RemoveIf(uint16(shard), func(e bytestore.Entry) bool {
		return e.Namespace == ns.ID && string(e.Bytes) == key
	})
	// Use a shard-wide watermark, which is the worst case for an eviction.
	n.Store.MergeGCWatermarks(shard, version.Watermarks{All: e.Order.Write})
}

// InjectEntry stores an entry for key on this node only. The entry gets the
// value of another key, valueFrom, and a version that is ahead of the node's
// clock by the given duration. It is stored as a written value if write is
// true, and as a loaded value otherwise.
func (n Internals) InjectEntry(cache, key, valueFrom string, write bool, ahead time.Duration) {
	ns := n.Namespace(cache)
	e, ok := n.Store.Peek(ns, valueFrom)
	v := n.Local.HLC.Next()
	v.Time = version.After(v.Time, ahead)
	e.Order = version.OfWrite(v)
	if !write {
		e.Order.Write = n.Store.BaseVersion(ns, key)
	}
	if _, applied, err := n.Store.Apply(ns, key, e, store.FromRequest); !ok || !applied || err != nil {
		panic(fmt.Sprint("clustertest: cannot inject entry: ", err))
	}
}

// ReplicateTo sends the node's entry for a key to a member, as if the node's
// routing table listed that member as a replica. It panics on failure.
func (n Internals) ReplicateTo(ctx context.Context, to peercache.Member, cache, key string) {
	e, _ := n.Peek(cache, key)
	t := protocol.NewEntryCodec(&n.Local.Skew, 0)
	item := &protocol.ApplyItem{Cache: cache, Key: key, Entry: e}
	body := append(t.AppendItemHead(protocol.AppendApply(nil, protocol.ApplyHeader{}, 1), item), e.Value...)
	reply, err := n.Peers.Call(ctx, ringMember(to), mux.Request{Op: protocol.OpApply, Body: body}, peer.Wait{})
	if err != nil || reply.Code != protocol.ReplyOK {
		panic(fmt.Sprint("clustertest: replication failed: ", err, reply.Code))
	}
}

// ApplyClearWatermark makes the node handle the watermark of a Clear, for all
// shards of a cache, as if the given member had sent it. digest is the sender's
// routing table digest, or 0 to use the node's own digest.
func (n Internals) ApplyClearWatermark(ctx context.Context, from peercache.Member, cache string, digest uint64) {
	if digest == 0 {
		digest = n.Local.View.Load().Digest
	}
	shards := make([]int, ring.Shards)
	for i := range shards {
		shards[i] = i
	}
	body := protocol.EncodeWatermark(cache, n.Local.HLC.Next(), shards)
	req := mux.Request{Body: body, Fields: wire.Fields{Digest: digest}}
	n.Writer.ServeWatermark(ctx, mux.Identity{Incarnation: from.Incarnation}, req)
}
