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

// Internals gives tests access to the state of a node that its API hides.
type Internals struct{ parts.Parts }

// Inside returns the internals of a node.
func InternalsOf(n *peercache.Node) Internals { return Internals{parts.Of(n)} }

// ringMember converts a member to its internal form.
func ringMember(m peercache.Member) ring.Member {
	return ring.Member{Name: m.Name, Addr: m.Addr, Zone: m.Zone, Weight: m.Weight, State: ring.State(m.State), Incarnation: m.Incarnation}
}

// AskView asks a member for its view, over the node's connection for calls,
// and leaves the answer.
func (n Internals) RequestView(ctx context.Context, m peercache.Member) error {
	conn, err := n.Peers.Conn(ctx, ringMember(m))
	for errors.Is(err, peer.ErrDialAborted) { // calls ask again, too
		conn, err = n.Peers.Conn(ctx, ringMember(m))
	}
	if err != nil {
		return err
	}
	reply, err := conn.Call(ctx, mux.Request{Op: protocol.OpView, Body: wire.AppendUint64(nil, 0)}, nil)
	if err == nil && reply.Code != protocol.ReplyOK {
		err = fmt.Errorf("code %d", reply.Code)
	}
	return err
}

// Inbound returns how many connections of others there are: those that have
// not proved themselves, and all that were taken over from HTTP.
func (n Internals) Inbound() (unauthenticated, all int) { return n.Peers.Inbound.Counts() }

// SetMaxInbound bounds the connections of others to the node.
func (n Internals) SetMaxInbound(limit int) { n.Peers.Inbound.MaxConns.Store(int64(limit)) }

// Received returns the bytes of the request bodies being received.
func (n Internals) ReceivingBytes() int { in, _, _ := n.Peers.BytesInFlight(); return in }

// Replies returns the bytes of the replies being sent.
func (n Internals) SendingBytes() int { _, out, _ := n.Peers.BytesInFlight(); return out }

// UnderwayMost returns the limit on Received and on Replies.
func (n Internals) InFlightLimit() int { _, _, limit := n.Peers.BytesInFlight(); return limit }

// SendPacket sends a packet that says nothing to a member, as gossip does. An
// error is proof that the member is gone.
func (n Internals) SendPacket(m peercache.Member) error {
	return n.Peers.Send(gossip.Peer{Name: local.GossipName(m.Incarnation), Addr: m.Addr}, nil)
}

// Disconnect breaks all connections that the node has made.
func (n Internals) Disconnect() { n.Peers.Disconnect() }

// Reached reports whether a member is reached, once that is known.
func (n Internals) Reachable(ctx context.Context, m peercache.Member) bool {
	return n.Peers.AwaitReachable(ctx, []ring.Member{ringMember(m)}, n.Local.Clock.Elapsed(), time.Second)
}

// PeerCount returns how many other processes the node keeps connections to, or
// would make them again.
func (n Internals) PeerCount() int { return len(n.Peers.All()) }

// SetMaxBody makes the node take what is larger for too large to be sent to others
// that lack something.
func (n Internals) SetMaxBody(limit int) { n.Shards.Hooks.MaxBody = func() int { return limit } }

// Space returns a cache of the node, or nil where it has none of that name.
func (n Internals) Namespace(cache string) *store.Namespace {
	ns, err := n.Store.Namespace(cache)
	if err != nil {
		return nil
	}
	return ns
}

// Peek returns what the node holds of a key.
func (n Internals) Peek(cache, key string) (protocol.Entry, bool) {
	if ns := n.Namespace(cache); ns != nil {
		return n.Store.Peek(ns, key)
	}
	return protocol.Entry{}, false
}

// BoundOf returns the bound that the node has for its part of a cache, and the
// bytes that it holds of it.
func (n Internals) CacheUsage(cache string) (limit, held int64) {
	ns := n.Namespace(cache)
	if ns == nil {
		return 0, 0
	}
	st := n.Store.LRU.NamespaceStats(ns.ID)
	return st.MaxBytes, st.Bytes
}

// Dump returns what the node holds of a cache in the shards that it owns, by
// key: version, flags and value. Expired entries are left out.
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
		for it := n.Store.LRU.Iterate(uint16(shard)); it.Next(); {
			e := it.Entry()
			if e.Namespace != ns.ID || e.Expires != 0 && e.Expires <= n.Local.Clock.Elapsed() {
				continue
			}
			held[string(e.Bytes)] = describe(store.OrderOf(e.Version), e.Flags, e.Value)
		}
	}
	return held
}

// Holds tells what the node holds of a key: "" for nothing.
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

// ExpiresIn returns how long the node would keep what it holds of a key.
func (n Internals) ExpiresIn(cache, key string) (time.Duration, bool) {
	e, ok := n.Peek(cache, key)
	if !ok || e.Expires == 0 {
		return 0, ok
	}
	return e.Expires - n.Local.Clock.Elapsed(), true
}

// Filled reports whether no shard of the node has yet to be filled.
func (n Internals) Synced() bool { return n.Shards.TransferCount() == 0 }

// FlightsUnderWay returns how many loads can be joined on the node.
func (n Internals) LoadsInFlight() int { return n.Loader.InFlight() }

// ForgetOther does what the node does when it forgets a write that was made now, of
// another key of a key's shard, and has no room for a floor of that key alone.
func (n Internals) RaiseGCWatermark(cache, key string) {
	n.Store.MergeGCWatermarks(ring.ShardOf(n.Namespace(cache).Keyspace, key), version.Watermarks{All: n.Local.HLC.Next()})
}

// Evict does what the node does when it makes room for others: it forgets what it holds of a key.
func (n Internals) Evict(cache, key string) {
	ns := n.Namespace(cache)
	e, ok := n.Store.Peek(ns, key)
	if !ok {
		panic("nothing to evict")
	}
	shard := ring.ShardOf(ns.Keyspace, key)
	n.Store.LRU.RemoveIf(uint16(shard), func(e bytestore.Entry) bool { return e.Namespace == ns.ID && string(e.Bytes) == key })
	n.Store.MergeGCWatermarks(shard, version.Watermarks{All: e.Order.Write}) // the widest that it may leave
}

// Plant makes the node hold an entry that no other node knows of, with the value
// that it holds of the key like, stamped that much ahead of its clock: a write,
// or else a fill.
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
		panic(fmt.Sprint("not planted: ", err))
	}
}

// BringAsToHolder lets the node bring what it holds of a key to a member, as by a table in
// which that one holds the key.
func (n Internals) ReplicateTo(ctx context.Context, to peercache.Member, cache, key string) {
	e, _ := n.Peek(cache, key)
	t := protocol.NewEntryCodec(&n.Local.Skew, 0)
	body := append(t.AppendItemHead(protocol.AppendApply(nil, false, 1), &protocol.ApplyItem{Cache: cache, Key: key, Entry: e}), e.Value...)
	if reply, err := n.Peers.Call(ctx, ringMember(to), mux.Request{Op: protocol.OpApply, Body: body}, nil); err != nil || reply.Code != protocol.ReplyOK {
		panic(fmt.Sprint("not brought: ", err, reply.Code))
	}
}

// TakeFloor lets the node take a clear floor for a whole cache, as from a member that
// sees tables of some digest; 0: those of this node.
func (n Internals) ApplyClearWatermark(ctx context.Context, from peercache.Member, cache string, digest uint64) {
	if digest == 0 {
		digest = n.Local.View.Load().Digest
	}
	shards := make([]int, ring.Shards)
	for i := range shards {
		shards[i] = i
	}
	body := protocol.EncodeWatermark(cache, n.Local.HLC.Next(), shards)
	n.Writer.ServeWatermark(ctx, mux.Identity{Incarnation: from.Incarnation}, mux.Request{Body: body, Fields: wire.Fields{Digest: digest}})
}
