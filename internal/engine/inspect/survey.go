// Package inspect observes a running cluster. It collects the status of all members
// on demand (survey.go), keeps a journal of recent events (journal.go), and checks
// that replicas agree (audit.go).
package inspect

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/membership"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/report"
)

// askTime is how long a member has for its answer.
const askTime = 100 * time.Millisecond

// A Survey gathers what members say of themselves. Its methods may be called concurrently.
type Survey struct {
	Parts
	journal journal

	watching sync.Mutex
	stop     *time.Timer // guarded by watching; ends the counting of hot keys. Nil: it never began
}

// Parts are what a survey looks at.
type Parts struct {
	Local      *local.Member
	Store      *store.Store
	Peers      *peer.Pool
	Shards     *repair.Shards
	Replicator *replication.Replicator
	Membership *membership.Membership
	Memory     func() (bytes, most int64) // what this node's caches take, and its bound
	Group      func() *report.Group       // of linearizable caches; nil: there are none
}

// New returns a survey of the cluster that a node sees.
func New(p Parts) *Survey { return &Survey{Parts: p} }

// Report asks all members at once. keys says that keys may be shown and not only their hashes.
func (s *Survey) Report(ctx context.Context, keys bool) *report.Cluster {
	v := s.Local.View.Load()
	c := &report.Cluster{
		Schema: report.Schema, Time: s.Local.Clock.Now(), By: idOf(s.Local.Incarnation), Digest: DigestOf(v.Digest),
		Members: make([]report.Member, len(v.Members)), Shards: make([][]int, ring.Shards),
	}
	places := make(map[uint64]int, len(v.Members))
	for i, m := range v.Members {
		places[m.Incarnation] = i
		c.Members[i] = memberOf(m.Member)
	}
	for shard := range c.Shards {
		owners := v.Current.Owners(shard)
		c.Shards[shard] = make([]int, len(owners))
		for i, o := range owners {
			c.Shards[shard][i] = places[v.Current.Member(int(o)).Incarnation]
		}
	}
	question := protocol.Question{Keys: keys}
	var asking sync.WaitGroup
	for i, m := range v.Members {
		is := &c.Members[i]
		if m.Incarnation == s.Local.Incarnation {
			is.Node = s.node(keys)
			continue
		}
		asking.Go(func() {
			var err error
			if is.Node, err = ask[report.Node](ctx, s, m.Member, &question); err != nil {
				is.Absent = absence(err)
			}
		})
	}
	asking.Wait()
	heard := s.Peers.Inbound.Heard()
	for i, m := range v.Members {
		if m.Incarnation != s.Local.Incarnation {
			seen := s.peer(m.Member, heard)
			c.Members[i].Seen = &seen
		}
	}
	c.Caches = report.Sum(c.Members)
	c.Events = s.events(c)
	c.Troubles = report.Diagnose(c)
	return c
}

func memberOf(m ring.Member) report.Member {
	return report.Member{
		ID: idOf(m.Incarnation), Name: m.Name, Addr: m.Addr, Zone: m.Zone, Weight: m.Weight,
		State: m.State.String(), Started: local.Started(m.Incarnation),
	}
}

func idOf(incarnation uint64) string { return local.GossipName(incarnation) }

// DigestOf returns the digest of a table, or the hash of a key, as reports have it.
func DigestOf(digest uint64) string { return fmt.Sprintf("%016x", digest) }

// ask sends a question to a member.
func ask[T report.Node | report.Holder](ctx context.Context, s *Survey, m ring.Member, q *protocol.Question) (*T, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, askTime, errSlow)
	defer cancel()
	reply, err := s.Peers.Call(ctx, m, mux.Request{Op: protocol.OpReport, Body: q.Append(nil)}, nil)
	switch {
	case err != nil && context.Cause(ctx) == errSlow:
		return nil, errSlow
	case err != nil:
		return nil, err
	case reply.Code == protocol.ReplyUnsupported:
		return nil, errOld
	case reply.Code != protocol.ReplyOK:
		return nil, peer.ReplyFailure(reply)
	}
	return protocol.ReadReport[T](reply.Body)
}

var (
	errSlow = fmt.Errorf("no answer within %v", askTime)
	errOld  = errors.New(report.Older)
)

// absence says for people why a member did not answer.
func absence(err error) string { return protocol.Clip(err.Error()) }

// Serve answers a member or a client that asks.
func (s *Survey) Serve(ctx context.Context, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	q, err := protocol.ReadQuestion(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	var body []byte
	if q.Cache == "" {
		body, err = protocol.EncodeReport(s.node(q.Keys))
	} else {
		body, err = protocol.EncodeReport(s.holder(q.Cache, q.Key))
	}
	switch {
	case err != nil:
		return peer.ErrorReply(err)
	case peer.OverCalls(ctx) && peer.TravelsAsBulk(len(body)):
		return mux.Reply{Code: protocol.ReplyBulk}
	}
	if err := peer.MakeRoom(ctx, &req, len(body), progress); err != nil {
		return peer.ErrorReply(err)
	}
	return mux.Reply{Body: body}
}

// Holders asks all members that hold a key, or are about to, what they have of it. Owners come
// first, in their order.
func (s *Survey) Holders(ctx context.Context, cache, key string) []report.Holder {
	v := s.Local.View.Load()
	shard := ring.ShardOf(ring.Keyspace(cache), key)
	members := v.Holders(shard)
	holders := make([]report.Holder, len(members))
	var asking sync.WaitGroup
	for i, m := range members {
		asking.Go(func() {
			h, err := s.holder(cache, key), error(nil)
			if m.Incarnation != s.Local.Incarnation {
				h, err = ask[report.Holder](ctx, s, m, &protocol.Question{Cache: cache, Key: key})
			}
			if err != nil {
				h = &report.Holder{State: report.Unknown, Absent: absence(err)}
			}
			h.Member, h.Name, h.Owner = idOf(m.Incarnation), m.Name, v.ReplicaIndex(m.Incarnation, shard)+1
			holders[i] = *h
		})
	}
	asking.Wait()
	return slices.Clip(holders)
}

// holder tells what this node has of a key.
func (s *Survey) holder(cache, key string) *report.Holder {
	v, shard := s.Local.View.Load(), ring.ShardOf(ring.Keyspace(cache), key)
	h := &report.Holder{
		State: report.Nothing, Digest: DigestOf(v.Digest), Complete: v.Owns(s.Local.Incarnation, shard) && s.Shards.Filled(shard),
	}
	ns := s.Store.Known([]byte(cache))
	if ns == nil {
		h.Written = s.Store.GCFloors(shard).Of(protocol.ScopeOf(cache, key)).String()
		return h
	}
	h.Written = s.Store.Presence(ns, key).Order.Write.String()
	e, ok := s.Store.Peek(ns, key)
	if !ok {
		return h
	}
	h.Version, h.Size = e.Version().String(), len(e.Value)
	if e.Expires != 0 {
		h.TTLMs = max(ms(e.Expires-s.Local.Clock.Elapsed()), 0.001)
	}
	switch {
	case e.IsTombstone():
		h.State = report.Deleted
	case e.Flags&protocol.FlagNegative != 0:
		h.State = report.Negative
	default:
		h.State = report.Value
	}
	return h
}

func ms(d time.Duration) float64 {
	return float64(d.Round(time.Microsecond)) / float64(time.Millisecond)
}
