package sim

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing/synctest"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/report"
)

// inspect performs the final checks. It reads every key through every node and
// compares the entries held by the key's owners.
func (w *World) inspect() {
	// The reads are sequential, so on slow links they take over a minute of virtual
	// time in total.
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	probes := make(map[uint64]*probe)
	for _, m := range w.members {
		p, err := newProbe(ctx, w.net.Host(probeHost), m.node.Self())
		if err != nil {
			w.violate("probe", "n%d: %v", m.number, err)
			return
		}
		defer p.close()
		probes[m.node.Self().Incarnation] = p
		if lost := m.node.ConsensusStats().GroupsLost; lost > 0 && !w.script.Group.MayLose {
			w.violate("shards lost", "n%d reset %d shards although each had a surviving owner", m.number, lost)
		}
		if s := m.node.Stats(); s.Bytes > s.MaxBytes {
			w.violate("memory", "n%d uses %d bytes, exceeding its limit of %d", m.number, s.Bytes, s.MaxBytes)
		}
	}
	for _, cache := range cacheNames {
		one := keyName(cache, 0)
		other := keyName(cache, 1)
		if node := w.members[0].node; !slices.Equal(node.Owners(cache, one), node.Owners(cache, other)) {
			w.violate("shard placement",
				"keys %s and %s of cache %s share a shard but have different owners", one, other, cache)
		}
	}
	w.readStaticKeys(ctx)
	for _, k := range w.script.keys() {
		if k[0] == cacheCounters {
			continue // The later increments have read the counter.
		}
		if !isLinearizable(k[0]) { // probes do not speak the Linearizable protocol
			w.compareOwners(ctx, k, probes)
		}
		for _, m := range w.members {
			w.finalRead(ctx, m, k)
		}
	}
}

// keys returns the distinct (cache, key) pairs that the script uses, in sorted
// order.
func (s *Script) keys() [][2]string {
	var keys [][2]string
	for _, k := range s.ballastKeys() {
		keys = append(keys, [2]string{cacheStore, k})
	}
	for _, c := range append(slices.Concat(s.Clients...), s.ClientNodeCalls...) {
		for _, k := range c.Keys {
			keys = append(keys, [2]string{c.Cache, k})
		}
	}
	slices.SortFunc(keys, func(a, b [2]string) int { return strings.Compare(a[0]+"/"+a[1], b[0]+"/"+b[1]) })
	return slices.Compact(keys)
}

// compareOwners checks that all owners of a key hold the same entry. It also
// adds each owner's response to the history as a final read.
func (w *World) compareOwners(ctx context.Context, k [2]string, probes map[uint64]*probe) {
	var first replicaState
	var all []string
	var held []replicaState
	differ := false
	for i, owner := range w.members[0].node.Owners(k[0], k[1]) {
		h, err := probes[owner.Incarnation].get(ctx, k[0], k[1])
		if err != nil {
			w.violate("probe", "%s: %v", owner.Name, err)
			return
		}
		if i == 0 {
			first = h
		}
		held = append(held, h)
		all = append(all, fmt.Sprintf("%s: %v", owner.Name, h))
		differ = differ || h != first
		op := &Op{Client: -2, Node: w.indexOf(owner), Kind: Lookup, Cache: k[0], Key: k[1]}
		if h.hasValue() {
			op.Value = h.Value
			if w.script.Source.StaleIfError > 0 {
				op.Kind = GetMany // Like GetMany, a probe returns fallbacks without saying so.
			}
		}
		w.mu.Lock()
		op.Call = w.nowLocked(w.members[op.Node])
		op.Return = w.nowLocked(w.members[op.Node])
		w.mu.Unlock()
		if h.hasValue() || w.script.MaxBytes == 0 {
			w.history.add(op)
		}
	}
	if differ && w.script.MaxBytes == 0 && !w.script.expires(k[0]) && !onlyFillMissing(held, w.script.Source.Tagged) {
		w.mu.Lock()
		w.findings.violations = append(w.findings.violations,
			Violation{Kind: "owners differ", Key: k, Text: strings.Join(all, "; ")})
		w.mu.Unlock()
	}
}

// onlyFillMissing reports whether the only difference between the owners is
// that some have a loaded value and the rest lack it. This is allowed because
// loaded values are replicated asynchronously and a fault may drop them.
//
// The owners that have the value may store it with different write versions.
// Each owner picks a write version above its local GC watermark, and that
// watermark may have been raised by another key.
//
// If tagged is true, an owner that lacks the value may have no entry at all,
// because a DeleteTag leaves no tombstone.
func onlyFillMissing(held []replicaState, tagged bool) bool {
	var load replicaState
	// write versions on which the loaded value is based
	baseWrites := make(map[[2]uint64]bool)
	for _, h := range held {
		if !h.isLoaded() {
			continue
		}
		if load.Found && (h.Load != load.Load || h.Flags != load.Flags || h.Value != load.Value) {
			return false
		}
		load = h
		baseWrites[h.Write] = true
	}
	for _, h := range held {
		if !h.isLoaded() && !baseWrites[h.Write] && (h.Found || !tagged) {
			return false
		}
	}
	return load.Found
}

func (w *World) indexOf(m peercache.Member) int {
	return slices.IndexFunc(w.members, func(other *member) bool {
		return other.node.Self().Incarnation == m.Incarnation
	})
}

// finalRead looks up a key through m's node and adds the result to the history.
func (w *World) finalRead(ctx context.Context, m *member, k [2]string) {
	if w.isCacheless(m.number) {
		return
	}
	w.mu.Lock()
	op := &Op{Client: -2, Node: m.number, Kind: Lookup, Cache: k[0], Key: k[1], Call: w.nowLocked(m)}
	w.mu.Unlock()
	v, ok, err := m.caches[k[0]].Lookup(ctx, k[1])
	op.recordRead(v, ok, err)
	w.mu.Lock()
	op.Return = w.nowLocked(m)
	w.mu.Unlock()
	w.history.add(op)
}

// leakedGoroutines waits for the current synctest bubble to become idle and
// returns the stacks of its other goroutines, or "" if there are none.
func leakedGoroutines() string {
	synctest.Sleep(time.Minute)
	buf := make([]byte, 32<<10)
	n := runtime.Stack(buf, false)
	_, bubble, ok := strings.Cut(string(buf[:n]), "synctest bubble ")
	if !ok {
		return ""
	}
	bubble, _, _ = strings.Cut(bubble, "]")
	for n = len(buf); n == len(buf); { // grow the buffer until all stacks fit
		buf = make([]byte, 2*len(buf))
		n = runtime.Stack(buf, true)
	}
	var left []string
	for i, stack := range strings.Split(string(buf[:n]), "\n\n") {
		head, _, _ := strings.Cut(stack, "\n")
		inBubble := strings.Contains(head, "synctest bubble "+bubble+"]")
		if i > 0 && inBubble && !strings.Contains(stack, "testing/synctest.Test") {
			left = append(left, stack)
		}
	}
	return strings.Join(left, "\n\n")
}

// onReplicaMismatch records a mismatch found by m's audit as a violation,
// unless data loss explains it. A write may be missing from all owners if at
// least ReplicationFactor nodes were killed or paused at once, or if
// that many nodes are on the other side of a partition.
func (w *World) onReplicaMismatch(m *member, d report.Disagreement) {
	w.tracef("n%d: %v", m.number, d)
	w.mu.Lock()
	unseen := 0
	for _, other := range w.members {
		if other.node != nil && (other.running || other.out) && !m.sees[other.node.Self().Incarnation] {
			unseen++
		}
	}
	lossy := w.faults.losses > 0 || unseen >= w.script.ReplicationFactor
	w.mu.Unlock()
	if !lossy || slices.ContainsFunc(d.Holders, func(h report.Holder) bool { return h.Written >= d.Version }) {
		w.violate("replica mismatch", "n%d: %v: %+v", m.number, d, d.Holders)
	}
}
