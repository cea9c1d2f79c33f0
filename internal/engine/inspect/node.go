package inspect

import (
	"cmp"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/report"
)

// mostPeers bounds the members that one tells of. Those with troubles come before others.
const maxPeers = 100

const (
	maxDiscoveryErrors = 10
	seedErrorDelay     = 5 * time.Minute // without a member there, after which an address to join by is told of
)

// node is what this process says of itself.
func (s *Inspector) nodeReport(includeKeys bool) *report.Node {
	v := s.Local.View.Load()
	owned, primary := v.Current.Count(s.Local.Incarnation)
	repaired := s.Shards.Stats()
	bytes, limit := s.Memory()
	n := &report.Node{
		Digest: FormatDigest(v.Digest), Members: len(v.Members), ViewAgeMs: max(ms(s.Local.Clock.Now().Sub(v.Since)), 0),
		Clock:  report.Clock{OffsetMs: ms(s.Local.Skew.Offset()), Off: s.Local.Skew.Skewed(), Pauses: s.Local.Pauses.Check()},
		Memory: report.Memory{Bytes: bytes, MaxBytes: limit},
		Shards: report.Shards{Owned: owned, Primary: primary, Missing: s.Shards.Missing(v), Syncing: repaired.Syncing},
		Repair: report.Repair{BytesIn: repaired.Received, BytesOut: repaired.Sent, Omitted: repaired.Omitted, Pending: repaired.Pending, PartitionHeals: repaired.PartitionHeals},
		Traffic: report.Traffic{
			Hedges: s.Peers.Hedges.Load(), PartialWrites: s.Replicator.PartialCount(), ConnsRejected: s.Peers.Inbound.RefusedCount(), Views: v.Serial + 1,
		},
		Group: s.Group(), Faults: s.discoveryErrors(), Caches: s.cacheReports(includeKeys),
		Events: s.journal.list(),
	}
	n.Peers = make([]report.Peer, 0, len(v.Members))
	lastSeen := s.Peers.Inbound.LastHeard()
	for _, m := range v.Members {
		if m.Incarnation != s.Local.Incarnation {
			n.Peers = append(n.Peers, s.peerReport(m.Member, lastSeen))
		}
	}
	if len(n.Peers) > maxPeers {
		healthy := func(p report.Peer) bool { return p.Connected && !p.Silent && p.Via == "" }
		slices.SortStableFunc(n.Peers, func(a, b report.Peer) int { return cmp.Compare(boolToInt(healthy(a)), boolToInt(healthy(b))) })
		n.Peers = n.Peers[:maxPeers]
	}
	return n
}

// faults are what keeps this node from finding others, or these from finding it.
func (s *Inspector) discoveryErrors() (errs []string) {
	seeds, err := s.Membership.Seeds()
	if err != nil {
		errs = append(errs, protocol.TruncateText("Discover: "+err.Error()))
	}
	v := s.Local.View.Load()
	for _, seed := range seeds {
		// One that failed may have a member by now, or had one a moment ago.
		hasMember := slices.ContainsFunc(v.Members, func(m protocol.NodeMeta) bool { return m.Addr == seed.Addr })
		if seed.Err != nil && !hasMember && s.Local.Clock.Now().Sub(seed.LastContact) > seedErrorDelay && len(errs) < maxDiscoveryErrors {
			errs = append(errs, protocol.TruncateText(seed.Addr+": "+seed.Err.Error()))
		}
	}
	if err := s.Membership.AnnounceErr(); err != nil {
		errs = append(errs, protocol.TruncateText("not announced: "+err.Error()))
	}
	return errs
}

// peer is what this process knows of another member. heard is when something came last over the
// connections that others made.
func (s *Inspector) peerReport(m ring.Member, lastSeen map[uint64]time.Time) report.Peer {
	p := s.Peers.Stats(m)
	last := p.LastHeard
	if at := lastSeen[m.Incarnation]; at.After(last) {
		last = at
	}
	status := report.Peer{
		ID: idOf(m.Incarnation), Connected: p.Connected, Via: p.Via, Silent: p.Unresponsive, LastHeard: last,
		ClockOffsetMs: ms(p.ClockOffset), LatencyMs: ms(p.Latency), P50Ms: ms(p.Time.Quantile(0.5)), P99Ms: ms(p.Time.Quantile(0.99)), Load: p.Load, Requests: p.Requests, BytesIn: p.BytesIn, BytesOut: p.BytesOut,
	}
	if p.Err != nil {
		status.Error = protocol.TruncateText(p.Err.Error())
	}
	return status
}

func boolToInt(b bool) int {
	if b {
		return 1
	}
	return 0
}
