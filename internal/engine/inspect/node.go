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
const mostPeers = 100

const (
	mostFaults = 10
	seedGone   = 5 * time.Minute // without a member there, after which an address to join by is told of
)

// node is what this process says of itself.
func (s *Survey) node(keys bool) *report.Node {
	v := s.Local.View.Load()
	owned, primary := v.Current.Count(s.Local.Incarnation)
	repaired := s.Shards.Stats()
	bytes, most := s.Memory()
	n := &report.Node{
		Digest: DigestOf(v.Digest), Members: len(v.Members), ViewAgeMs: max(ms(s.Local.Clock.Now().Sub(v.Since)), 0),
		Clock:  report.Clock{OffsetMs: ms(s.Local.Skew.Offset()), Off: s.Local.Skew.Off(), Pauses: s.Local.Pauses.Look()},
		Memory: report.Memory{Bytes: bytes, MaxBytes: most},
		Shards: report.Shards{Owned: owned, Primary: primary, Missing: s.Shards.Missing(v), Syncing: repaired.Syncing},
		Repair: report.Repair{BytesIn: repaired.Received, BytesOut: repaired.Sent, Omitted: repaired.Omitted, Pending: repaired.Pending, Merges: repaired.Merges},
		Traffic: report.Traffic{
			Hedges: s.Peers.Hedges.Load(), PartialWrites: s.Replicator.PartialCount(), Refused: s.Peers.Inbound.RefusedCount(), Views: v.Serial + 1,
		},
		Group: s.Group(), Faults: s.faults(), Caches: s.caches(keys),
		Events: s.journal.list(),
	}
	n.Peers = make([]report.Peer, 0, len(v.Members))
	heard := s.Peers.Inbound.Heard()
	for _, m := range v.Members {
		if m.Incarnation != s.Local.Incarnation {
			n.Peers = append(n.Peers, s.peer(m.Member, heard))
		}
	}
	if len(n.Peers) > mostPeers {
		well := func(p report.Peer) bool { return p.Connected && !p.Silent && p.Through == "" }
		slices.SortStableFunc(n.Peers, func(a, b report.Peer) int { return cmp.Compare(count(well(a)), count(well(b))) })
		n.Peers = n.Peers[:mostPeers]
	}
	return n
}

// faults are what keeps this node from finding others, or these from finding it.
func (s *Survey) faults() (faults []string) {
	seeds, err := s.Membership.Seeds()
	if err != nil {
		faults = append(faults, protocol.Clip("Discover: "+err.Error()))
	}
	v := s.Local.View.Load()
	for _, seed := range seeds {
		// One that failed may have a member by now, or had one a moment ago.
		lives := slices.ContainsFunc(v.Members, func(m protocol.NodeMeta) bool { return m.Addr == seed.Addr })
		if seed.Err != nil && !lives && s.Local.Clock.Now().Sub(seed.LastContact) > seedGone && len(faults) < mostFaults {
			faults = append(faults, protocol.Clip(seed.Addr+": "+seed.Err.Error()))
		}
	}
	if err := s.Membership.Unannounced(); err != nil {
		faults = append(faults, protocol.Clip("not announced: "+err.Error()))
	}
	return faults
}

// peer is what this process knows of another member. heard is when something came last over the
// connections that others made.
func (s *Survey) peer(m ring.Member, heard map[uint64]time.Time) report.Peer {
	p := s.Peers.Stats(m)
	last := p.LastHeard
	if at := heard[m.Incarnation]; at.After(last) {
		last = at
	}
	is := report.Peer{
		ID: idOf(m.Incarnation), Connected: p.Connected, Through: p.Through, Silent: p.Silent, LastHeard: last,
		ClockOffsetMs: ms(p.ClockOffset), LatencyMs: ms(p.Latency), P50Ms: ms(p.Time.Quantile(0.5)), P99Ms: ms(p.Time.Quantile(0.99)), Load: p.Load, Requests: p.Requests, BytesIn: p.BytesIn, BytesOut: p.BytesOut,
	}
	if p.Err != nil {
		is.Error = protocol.Clip(p.Err.Error())
	}
	return is
}

func count(is bool) int {
	if is {
		return 1
	}
	return 0
}
