package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing/synctest"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/engine/linear"
)

// setDomainLocked assigns m to a domain. Domain 0 means no domain.
func (w *World) setDomainLocked(m *member, domain int) {
	if m.domain == domain {
		return
	}
	m.domain = domain
	m.domainChanges++
	if domain != 0 {
		m.lastDomain = domain
		m.resumeDomain = 0
	}
}

// markOutLocked records that m is killed or paused.
// It must be called before the fault is injected.
func (w *World) markOutLocked(m *member) {
	m.out = true
	m.resumeDomain = 0
	w.disturbLocked()
	w.setDomainLocked(m, 0)
	outs := 0
	for _, other := range w.members {
		if other.out {
			outs++
		}
	}
	if len(w.links.cuts) > 0 && w.sidesLocked() == nil {
		w.faults.weak = true // m may have been a relay for other members
	}
	if outs >= min(w.script.ReplicationFactor, w.smallestSideLocked()) {
		w.recordLossLocked()
	}
}

// smallestSideLocked counts the members that hold data on each side of the
// current partition, and returns the smallest count. Members that are killed
// or paused are counted too.
func (w *World) smallestSideLocked() int {
	smallest := w.script.Nodes
	for _, side := range append(w.sidesLocked(), w.members) {
		holders := 0
		for _, m := range side {
			if m.out || (m.running && m.hasData()) {
				holders++
			}
		}
		if holders > 0 { // ignore sides whose members have no data yet
			smallest = min(smallest, holders)
		}
	}
	return smallest
}

// hasData reports whether a running member has synced the shards that it will
// own.
func (m *member) hasData() bool {
	return !m.fresh || m.node.Self().State != peercache.MemberJoining
}

// recordLossLocked records that all earlier writes may have been lost, and
// removes every member from its domain.
func (w *World) recordLossLocked() {
	if w.script.Lossless {
		w.violateLocked("excused loss", "too many nodes are out for a lossless script")
	}
	w.faults.losses++
	w.disturbLocked()
	for _, m := range w.members {
		w.setDomainLocked(m, 0)
		m.lastDomain = 0
		m.resumeDomain = 0
	}
	w.tracefLocked("too many nodes are out; acknowledged writes may be lost")
}

// sidesLocked groups the members into the sides of the current partition. It
// includes members that are running, starting or marked as out. It returns nil
// unless the cut links form a clean partition, in which each member can reach
// its entire side and no other member.
func (w *World) sidesLocked() [][]*member {
	var sides [][]*member
	placed := make(map[*member]bool)
	for _, m := range w.members {
		if placed[m] || (!m.running && !m.starting && !m.out) {
			continue
		}
		var side []*member
		for _, other := range w.members {
			if (other.running || other.starting || other.out) && !w.isCutLocked(m, other) {
				side = append(side, other)
			}
		}
		for _, other := range side {
			if placed[other] {
				return nil
			}
			placed[other] = true
		}
		for _, a := range side {
			for _, b := range side {
				if w.isCutLocked(a, b) {
					return nil
				}
			}
			for _, b := range w.members {
				present := b.running || b.starting || b.out
				if !slices.Contains(side, b) && a != b && present && !w.isCutBothWaysLocked(a, b) {
					return nil
				}
			}
		}
		sides = append(sides, side)
	}
	return sides
}

func (w *World) isCutLocked(a, b *member) bool {
	return w.links.cuts[[2]int{a.number, b.number}] || w.links.cuts[[2]int{b.number, a.number}]
}

func (w *World) isCutBothWaysLocked(a, b *member) bool {
	return w.links.cuts[[2]int{a.number, b.number}] && w.links.cuts[[2]int{b.number, a.number}]
}

// updateCuts applies change to the set of cut links and updates the domains
// accordingly. It must be called before the network is cut or healed.
func (w *World) updateCuts(change func(cuts map[[2]int]bool)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	before := maps.Clone(w.links.cuts)
	change(w.links.cuts)
	for _, cuts := range []map[[2]int]bool{before, w.links.cuts} {
		for c := range cuts {
			if before[c] != w.links.cuts[c] {
				w.faults.cutAt = append(w.faults.cutAt, time.Since(w.startTime))
				w.links.changedAt[[2]int{min(c[0], c[1]), max(c[0], c[1])}] = time.Since(w.startTime)
			}
		}
	}
	w.disturbLocked()
	switch {
	case len(w.links.cuts) == 0 && len(before) > 0:
		return // Each side keeps its domain until the cluster converges.
	case len(w.links.cuts) == 0:
		return
	case w.connectedLocked():
		return
	}
	for _, m := range w.members {
		w.setDomainLocked(m, 0)
	}
	if slices.ContainsFunc(w.members, func(m *member) bool {
		return m.running && m.leaving && !w.hasHandoffTargetLocked(m)
	}) {
		w.recordLossLocked()
	}
}

// hasHandoffTargetLocked reports whether any member can take over leaver's
// shards. Members that are paused, leaving, newly started or cut off from
// leaver do not qualify.
func (w *World) hasHandoffTargetLocked(leaver *member) bool {
	return slices.ContainsFunc(w.members, func(m *member) bool {
		return m.running && !m.paused && !m.leaving && !m.fresh && !w.isCutLocked(leaver, m)
	})
}

// checkRelayLossLocked removes all members from their domains if a leaving
// member was the relay that kept the remaining members connected.
func (w *World) checkRelayLossLocked() {
	cut := slices.ContainsFunc(w.members, func(a *member) bool {
		return a.running && !a.leaving && slices.ContainsFunc(w.members, func(b *member) bool {
			return b.running && !b.leaving && w.isCutLocked(a, b)
		})
	})
	if !cut || w.connectedLocked() {
		return
	}
	for _, m := range w.members {
		w.setDomainLocked(m, 0)
	}
}

// connectedLocked reports whether the cluster is connected, possibly through
// relays. This requires that no member is starting or marked as out, and that
// at least three members are running and not leaving. These members must be
// able to reach each other without relaying through a leaving member.
func (w *World) connectedLocked() bool {
	var remaining []*member
	for _, m := range w.members {
		if m.out || m.starting {
			return false
		}
		if m.running && !m.leaving {
			remaining = append(remaining, m)
		}
	}
	if len(remaining) < 3 {
		return false
	}
	reached := []*member{remaining[0]}
	for i := 0; i < len(reached); i++ {
		remaining = slices.DeleteFunc(remaining, func(m *member) bool {
			adjacent := m == reached[0] || !w.isCutLocked(m, reached[i])
			if adjacent && m != reached[0] {
				reached = append(reached, m)
			}
			return adjacent
		})
	}
	return len(remaining) == 0
}

// watch polls for convergence and checks the request rate and half-open
// connections once per second, until stop is closed.
func (w *World) watch(stop <-chan struct{}) {
	tick := time.NewTicker(watchInterval)
	defer tick.Stop()
	var lastSeq int64
	for i := 0; ; i++ {
		select {
		case <-stop:
			return
		case <-tick.C:
			w.pollConvergence()
		}
		if i%int(time.Second/watchInterval) == 0 {
			w.mu.Lock()
			calls := w.seq - lastSeq
			lastSeq = w.seq
			w.mu.Unlock()
			w.checkRequestRate(calls)
			w.checkHalfOpenConns()
		}
	}
}

// pollConvergence assigns a domain to each side of a partition whose members
// have converged, and reports whether the entire cluster has converged. It must
// not be called from a goroutine that convergence is waiting for.
func (w *World) pollConvergence() bool {
	w.mu.Lock()
	unsettled := w.faults.unsettled
	fingerprint := w.fingerprintLocked()
	since := w.sinceLinkChangeLocked()
	sides := w.sidesLocked()
	if w.multipleSlowLinksLocked() {
		sides = nil
	}
	nonePaused := true
	for _, m := range w.members {
		if m.paused {
			nonePaused = false // the other members may converge without m
		}
		if m.starting || m.leaving || m.overloaded {
			sides = slices.DeleteFunc(sides, func(side []*member) bool { return slices.Contains(side, m) })
			if len(w.links.cuts) == 0 {
				sides = nil
			}
		}
	}
	w.mu.Unlock()
	if !unsettled {
		return true
	}
	if since < w.script.timeout()/5 {
		return false
	}
	all := len(sides) > 0
	for _, side := range sides {
		var nodes []*peercache.Node
		for _, m := range side {
			if w.isActive(m) {
				nodes = append(nodes, m.node)
			}
		}
		if !converged(nodes) {
			all = false
			continue
		}
		w.mu.Lock()
		if w.fingerprintLocked() == fingerprint {
			w.markConvergedLocked(side, nonePaused && len(sides) == 1 && len(w.links.cuts) == 0)
			fingerprint = w.fingerprintLocked()
		}
		w.mu.Unlock()
	}
	return all && len(sides) == 1 && w.settled()
}

// sinceLinkChangeLocked returns the time since a link was last cut or healed.
// Convergence is not trusted right after such a change. If a partition heals
// just before it is detected, all views still match, but some members are
// declared dead a moment later.
func (w *World) sinceLinkChangeLocked() time.Duration {
	last := time.Duration(-1 << 62)
	for _, at := range w.links.changedAt {
		last = max(last, at)
	}
	return time.Since(w.startTime) - last
}

func (w *World) isRunning(m *member) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return m.running
}

// isActive reports whether m is running and not paused.
func (w *World) isActive(m *member) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return m.running && !m.paused
}

func (w *World) settled() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return !w.faults.unsettled
}

// fingerprintLocked returns a value that changes whenever the state of any
// member changes.
func (w *World) fingerprintLocked() int64 {
	sum := int64(w.faults.losses)<<32 + int64(len(w.links.cuts))
	for _, m := range w.members {
		sum += int64(m.domainChanges) << 8
		for _, b := range []bool{m.running, m.starting, m.leaving, m.paused, m.overloaded} {
			sum *= 3
			if b {
				sum++
			}
		}
	}
	return sum
}

// markConvergedLocked records that the unpaused members on one side of a
// partition have converged, and assigns them a common domain. entireCluster is
// true if the side contains every member and none is paused.
func (w *World) markConvergedLocked(side []*member, entireCluster bool) {
	var paused []*member
	side = slices.DeleteFunc(slices.Clone(side), func(m *member) bool {
		if m.running && m.paused {
			paused = append(paused, m)
		}
		return !m.running || m.paused
	})
	domain := 0
	same := true
	for _, m := range side {
		if m.domain == 0 {
			continue
		}
		same = same && (domain == 0 || domain == m.domain)
		domain = m.domain
	}
	if entireCluster {
		for _, m := range w.members {
			m.out = false
		}
		w.faults.unsettled = false
		w.faults.weak = false
		w.faults.disturbed = append(w.faults.disturbed, time.Since(w.startTime))
	} else if same && domain != 0 && !slices.ContainsFunc(side, func(m *member) bool { return m.domain == 0 }) {
		return
	}
	if !same || domain == 0 {
		w.domains.last++
		domain = w.domains.last
		w.domains.ancestors[domain] = map[int]bool{domain: true}
		for _, m := range side {
			for a := range w.domains.ancestors[m.lastDomain] {
				w.domains.ancestors[domain][a] = true
			}
		}
	}
	var names []string
	for _, m := range side {
		w.setDomainLocked(m, domain)
		m.fresh = false
		names = append(names, fmt.Sprint("n", m.number))
	}
	for _, m := range paused {
		m.lastDomain = domain // m will resume into this domain
	}
	w.tracefLocked("%s converged: domain %d", strings.Join(names, " "), domain)
}

// awaitConvergence waits up to limit for all members to converge and reports
// whether they did.
func (w *World) awaitConvergence(limit time.Duration) bool {
	for start := time.Now(); time.Since(start) < limit; {
		synctest.Wait()
		if w.pollConvergence() {
			return true
		}
		time.Sleep(watchInterval)
	}
	return false
}

// converged reports whether all nodes are ready, have the same routing table,
// and list exactly each other as members.
func converged(nodes []*peercache.Node) bool {
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	var digest uint64
	for i, n := range nodes {
		members := n.Members()
		if len(members) != len(nodes) {
			return false
		}
		for _, other := range nodes {
			incarnation := other.Self().Incarnation
			isOther := func(m peercache.Member) bool { return m.Incarnation == incarnation }
			if !slices.ContainsFunc(members, isOther) {
				return false
			}
		}
		stats := n.Stats()
		if (i > 0 && stats.TableDigest != digest) || n.WaitReady(linear.AsObserver(canceled)) != nil {
			return false
		}
		if stats.State == peercache.MemberJoining { // A returning member is ready.
			return false
		}
		if g := n.ConsensusStats(); g.Lease != 0 && g.LeaseLeft == 0 { // A ready node ignores its group.
			return false
		}
		digest = stats.TableDigest
	}
	return len(nodes) > 0
}

// describe returns each node's view of the cluster, for failure messages.
func (w *World) describe() string {
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	var b strings.Builder
	for _, m := range w.members {
		if !w.isRunning(m) {
			fmt.Fprintf(&b, "n%d is not running\n", m.number)
			continue
		}
		stats := m.node.Stats()
		fmt.Fprintf(&b, "n%d: %s, table %016x, %d of %d shards synced:",
			m.number, stats.State, stats.TableDigest, stats.ShardsSynced, stats.ShardsOwned)
		for _, p := range m.node.Members() {
			fmt.Fprintf(&b, " %s=%s", p.Name, p.State)
		}
		if g := m.node.ConsensusStats(); g.Generation != 0 {
			fmt.Fprintf(&b, ", epoch %d, leader %s, voters %v", g.Epoch, g.Leader.Name, g.Voters)
		}
		if err := m.node.WaitReady(canceled); err != nil {
			fmt.Fprintf(&b, ", %v", err)
		}
		b.WriteByte('\n')
	}
	return b.String()
}
