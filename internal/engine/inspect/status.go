// Package inspect observes a running cluster on behalf of package peercache,
// without modifying cached data. It collects the status of all members on
// demand (status.go), keeps a journal of recent events (journal.go), and checks
// that replicas agree (audit.go).
package inspect

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/engine/linear"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/membership"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/report"
)

// queryTimeout is how long to wait for a member's response to a status query.
const queryTimeout = 100 * time.Millisecond

// An Inspector collects status reports from the members of a cluster and serves
// their status queries. It is safe for concurrent use.
type Inspector struct {
	Config
	journal    journal
	losses     lossTracker
	hashSecret []byte // HMAC key of keyedHash

	hotMu    sync.Mutex
	hotTimer *time.Timer // guarded by hotMu; stops hot-key tracking; initially nil
}

// Config holds the node components that an Inspector reports on.
type Config struct {
	Local      *local.Member
	Store      *store.Store
	Peers      *peer.Pool
	Shards     *repair.Shards
	Replicator *replication.Replicator
	Membership *membership.Membership
	Memory     *store.Memory
	Linear     Linear
	Secret     string // the cluster's secret, or "" if there is none
}

// Linear is the engine of the linearizable caches.
type Linear interface {
	// Stored returns the usage of each cache that has entries on this member.
	Stored() map[string]linear.Usage
	// Report returns the status of the consensus group, or nil if there is none.
	Report() *report.Group
}

// New returns an Inspector for a node.
func New(p Config) *Inspector {
	mac := hmac.New(sha256.New, []byte(cmp.Or(p.Secret, rand.Text())))
	mac.Write([]byte("peercache report key hash"))
	return &Inspector{Config: p, hashSecret: mac.Sum(nil)}
}

// keyedHash converts the formatted ring hash of a key, which anyone could compute
// for a guessed key, to the hash that reports and logs show.
func (s *Inspector) keyedHash(ringHash string) string {
	mac := hmac.New(sha256.New, s.hashSecret)
	mac.Write([]byte(ringHash))
	return hex.EncodeToString(mac.Sum(nil)[:8])
}

// rehashHotKeys applies keyedHash to a member's hot keys. Members send ring hashes
// and the reporting node converts them all, so that hot keys merge even if the
// members have no secret, or different secrets during a rotation.
func (s *Inspector) rehashHotKeys(n *report.Node) {
	for _, c := range n.Caches {
		for i := range c.Hot {
			c.Hot[i].Hash = s.keyedHash(c.Hot[i].Hash)
		}
	}
}

// Report queries all members in parallel and returns the status of the cluster.
// Hot keys are identified only by their hashes unless includeKeys is true.
func (s *Inspector) Report(ctx context.Context, includeKeys bool) *report.Cluster {
	v := s.Local.View.Load()
	c := &report.Cluster{
		Schema:   report.Schema,
		Time:     s.Local.Clock.Now(),
		By:       idOf(s.Local.Incarnation),
		Digest:   FormatDigest(v.Digest),
		Protocol: int(v.Versions.Max),
		Members:  make([]report.Member, len(v.Members)),
		Shards:   make([][]int, ring.Shards),

		SingleZoneShards: v.Current.SingleZoneShards(),
	}
	indexes := make(map[uint64]int, len(v.Members))
	overloads := s.Overloads()
	for i, m := range v.Members {
		indexes[m.Incarnation] = i
		c.Members[i] = memberOf(v, m.Member)
		c.Members[i].Overload = overloads[m.Incarnation]
		versions := m.SupportedVersions()
		c.Members[i].MinProtocol = int(versions.Min)
		c.Members[i].MaxProtocol = int(versions.Max)
	}
	for shard := range c.Shards {
		owners := v.Current.Owners(shard)
		c.Shards[shard] = make([]int, len(owners))
		for i, o := range owners {
			c.Shards[shard][i] = indexes[v.Current.Member(int(o)).Incarnation]
		}
	}
	req := protocol.ReportRequest{Keys: includeKeys}
	var wg sync.WaitGroup
	for i, m := range v.Members {
		member := &c.Members[i]
		if m.Incarnation == s.Local.Incarnation {
			member.Node = s.nodeReport(includeKeys)
			continue
		}
		wg.Go(func() {
			var err error
			if member.Node, err = query[report.Node](ctx, s, m.Member, &req); err != nil {
				member.Absent = errorText(err)
			}
		})
	}
	wg.Wait()
	lastSeen := s.Peers.Inbound.LastHeard()
	for i, m := range v.Members {
		if m.Incarnation != s.Local.Incarnation {
			seen := s.peerReport(m.Member, lastSeen)
			c.Members[i].Seen = &seen
		}
		if n := c.Members[i].Node; n != nil {
			s.rehashHotKeys(n)
		}
	}
	c.Caches = report.Sum(c.Members)
	dropUncertainHotKeys(c)
	c.Events = s.collectEvents(c)
	c.Problems = report.Diagnose(c)
	return c
}

// Overloads returns the state of each member that is short of CPU time, by incarnation.
func (s *Inspector) Overloads() map[uint64]report.Overload {
	overloads := make(map[uint64]report.Overload)
	for id, load := range s.Membership.Loads() {
		switch load.Overload {
		case protocol.NotOverloaded:
		case protocol.HandingOff:
			overloads[id] = report.HandingOff
		case protocol.SteppedAside:
			overloads[id] = report.SteppedAside
		case protocol.NoSpareMembers:
			overloads[id] = report.NoSpareMembers
		case protocol.NoSpareMemory:
			overloads[id] = report.NoSpareMemory
		case protocol.OnlyCopy:
			overloads[id] = report.OnlyCopy
		default:
			overloads[id] = report.Lagging
		}
	}
	return overloads
}

func memberOf(v *cluster.View, m ring.Member) report.Member {
	return report.Member{
		ID: idOf(m.Incarnation), Name: distinctName(v, m), Addr: m.Addr, Zone: m.Zone, Weight: m.Weight,
		State: m.State.String(), Started: local.StartTime(m.Incarnation),
	}
}

// distinctName returns a name that tells m apart from the other members. Names
// default to the host name, so members on one host need their port as well.
func distinctName(v *cluster.View, m ring.Member) string {
	name := m.Name
	port := m.Addr[max(strings.LastIndexByte(m.Addr, ':'), 0):]
	for i := range v.Members {
		if other := &v.Members[i]; other.Name == m.Name && other.Addr != m.Addr {
			if strings.HasSuffix(other.Addr, port) {
				return m.Name + "@" + m.Addr
			}
			name = m.Name + port
		}
	}
	return name
}

func idOf(incarnation uint64) string { return local.GossipName(incarnation) }

// FormatDigest formats a routing table digest or a key hash as 16 hex digits,
// the form used in reports.
func FormatDigest(digest uint64) string { return fmt.Sprintf("%016x", digest) }

// query sends a status query to m and decodes the response. It times out after
// queryTimeout.
func query[T report.Node | report.Holder](
	ctx context.Context, s *Inspector, m ring.Member, q *protocol.ReportRequest,
) (*T, error) {
	req := mux.Request{Op: protocol.OpReport, Body: q.Append(nil)}
	reply, err := s.Peers.Call(ctx, m, req, peer.Wait{Limit: queryTimeout})
	switch {
	case peer.GaveUp(err):
		return nil, errQueryTimeout
	case err != nil:
		return nil, err
	case reply.Code == protocol.ReplyUnsupported:
		return nil, errUnsupported
	case reply.Code != protocol.ReplyOK:
		return nil, peer.ReplyError(reply)
	}
	return protocol.ReadReport[T](reply.Body)
}

var (
	errQueryTimeout = fmt.Errorf("no response within %v", queryTimeout)
	errUnsupported  = errors.New(report.Older)
)

// errorText returns the message of a failed query's error, shortened to fit in
// a report.
func errorText(err error) string { return protocol.TruncateText(err.Error()) }

// Serve handles a status query from a peer or client. The response describes
// one key if the query names a cache, and the whole node otherwise.
func (s *Inspector) Serve(ctx context.Context, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	q, err := protocol.ReadReportRequest(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	var body []byte
	if q.Cache == "" {
		body, err = protocol.EncodeReport(s.nodeReport(q.Keys))
	} else {
		body, err = protocol.EncodeReport(s.localKeyState(q.Cache, q.Key))
	}
	switch {
	case err != nil:
		return peer.ErrorReply(err)
	case peer.IsFromCallsConn(ctx) && peer.IsBulk(len(body)):
		return mux.Reply{Code: protocol.ReplyBulk}
	}
	if err := peer.ReserveReply(ctx, &req, len(body), progress); err != nil {
		return peer.ErrorReply(err)
	}
	return mux.Reply{Body: body}
}

// InspectKey returns the state of a key on each of its write replicas,
// including pending owners. The current owners come first, starting with the
// primary.
func (s *Inspector) InspectKey(ctx context.Context, cache, key string) []report.Holder {
	v := s.Local.View.Load()
	shard := ring.ShardOf(ring.Keyspace(cache), key)
	members := v.WriteReplicas(shard)
	replicas := make([]report.Holder, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		wg.Go(func() {
			h := s.localKeyState(cache, key)
			err := error(nil)
			if m.Incarnation != s.Local.Incarnation {
				h, err = query[report.Holder](ctx, s, m, &protocol.ReportRequest{Cache: cache, Key: key})
			}
			if err != nil {
				h = &report.Holder{State: report.Unknown, Absent: errorText(err)}
			}
			h.Member = idOf(m.Incarnation)
			h.Name = distinctName(v, m)
			h.Owner = v.ReplicaIndex(m.Incarnation, shard) + 1
			replicas[i] = *h
		})
	}
	wg.Wait()
	return slices.Clip(replicas)
}

// localKeyState returns the state of a key on this node.
func (s *Inspector) localKeyState(cache, key string) *report.Holder {
	v := s.Local.View.Load()
	shard := ring.ShardOf(ring.Keyspace(cache), key)
	h := &report.Holder{
		State:    report.Nothing,
		Digest:   FormatDigest(v.Digest),
		Complete: v.Owns(s.Local.Incarnation, shard) && s.Shards.Synced(shard),
	}
	ns := s.Store.LookupNamespace([]byte(cache))
	if ns == nil {
		h.Written = s.Store.GCWatermarks(shard).Of(protocol.ScopeOf(cache, key)).String()
		return h
	}
	h.Written = s.Store.CurrentVersion(ns, key).Order.Write.String()
	e, ok := s.Store.Peek(ns, key)
	if !ok {
		return h
	}
	h.Version = e.Version().String()
	h.Size = e.ValueLen()
	now := s.Local.Clock.Elapsed()
	until := e.FreshUntil()
	isStale := e.Meta.IsStale(now)
	if isStale {
		until = e.Expires
	}
	if until != 0 {
		h.TTLMs = max(ms(until-now), 0.001)
	}
	switch {
	case isStale && e.IsValue():
		h.State = report.Stale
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
