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

// inspect reads every key on every node, and what each owner holds of it.
func (w *World) inspect() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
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
		if lost := m.node.Group().ShardsLost; lost > 0 {
			w.violate("shards lost", "n%d has begun %d anew, though an owner of each lived", m.number, lost)
		}
		if s := m.node.Stats(); s.Bytes > s.MaxBytes {
			w.violate("memory", "n%d holds %d bytes, at most %d are allowed", m.number, s.Bytes, s.MaxBytes)
		}
	}
	for _, cache := range cacheNames {
		one, other := keyName(cache, 0), keyName(cache, 1)
		if node := w.members[0].node; !slices.Equal(node.Owners(cache, one), node.Owners(cache, other)) {
			w.violate("keys of one shard", "%s and %s of %s have other owners", one, other, cache)
		}
	}
	for _, k := range w.script.keys() {
		if !isAgreed(k[0]) { // a probe knows no leases
			w.compare(ctx, k, probes)
		}
		for _, m := range w.members {
			w.readLast(ctx, m, k)
		}
	}
}

// keys are all keys of the script.
func (s *Script) keys() [][2]string {
	var keys [][2]string
	for _, calls := range s.Clients {
		for _, c := range calls {
			for _, k := range c.Keys {
				keys = append(keys, [2]string{c.Cache, k})
			}
		}
	}
	slices.SortFunc(keys, func(a, b [2]string) int { return strings.Compare(a[0]+"/"+a[1], b[0]+"/"+b[1]) })
	return slices.Compact(keys)
}

// compare asks all owners of a key what they hold. Each answer is a read of
// the history as well.
func (w *World) compare(ctx context.Context, k [2]string, probes map[uint64]*probe) {
	var first holding
	var all []string
	var held []holding
	differ := false
	for i, owner := range w.members[0].node.Owners(k[0], k[1]) {
		h, err := probes[owner.Incarnation].holds(ctx, k[0], k[1])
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
		op := &Op{Client: -2, Node: w.numberOf(owner), Kind: Lookup, Cache: k[0], Key: k[1]}
		if h.there() {
			op.Value = h.Value
		}
		w.mu.Lock()
		op.Call = w.markLocked(w.members[op.Node])
		op.Return = w.markLocked(w.members[op.Node])
		w.mu.Unlock()
		if h.there() || w.script.Pieces == 0 {
			w.history.add(op)
		}
	}
	if differ && w.script.Pieces == 0 && k[0] != cacheBrief && !onlyCopiesMissing(held) {
		w.mu.Lock()
		w.found.violations = append(w.found.violations, Violation{Kind: "owners differ", Key: k, Text: strings.Join(all, "; ")})
		w.mu.Unlock()
	}
}

// onlyCopiesMissing reports whether the owners that differ just lack a copy of
// one load: no caller waits for those, and a fault may swallow them. Where an owner has
// forgotten another key's write, the load is kept there as one after that.
func onlyCopiesMissing(held []holding) bool {
	var load holding
	after := make(map[[2]uint64]bool) // the writes that it follows
	for _, h := range held {
		if !h.loaded() {
			continue
		}
		if load.Held && (h.V != load.V || h.Flags != load.Flags || h.Value != load.Value) {
			return false
		}
		load = h
		after[h.W] = true
	}
	for _, h := range held {
		if !h.loaded() && !after[h.W] {
			return false
		}
	}
	return load.Held
}

func (w *World) numberOf(m peercache.Member) int {
	return slices.IndexFunc(w.members, func(other *member) bool { return other.node.Self().Incarnation == m.Incarnation })
}

// readLast looks a key up through a node.
func (w *World) readLast(ctx context.Context, m *member, k [2]string) {
	if w.bare(m.number) {
		return
	}
	w.mu.Lock()
	op := &Op{Client: -2, Node: m.number, Kind: Lookup, Cache: k[0], Key: k[1], Call: w.markLocked(m)}
	w.mu.Unlock()
	v, ok, err := m.caches[k[0]].Lookup(ctx, k[1])
	op.read(v, ok, err)
	w.mu.Lock()
	op.Return = w.markLocked(m)
	w.mu.Unlock()
	w.history.add(op)
}

// leftover returns the stacks of the other goroutines of this bubble once
// nothing more happens.
func leftover() string {
	time.Sleep(time.Minute)
	synctest.Wait()
	buf := make([]byte, 32<<10)
	n := runtime.Stack(buf, false)
	_, bubble, ok := strings.Cut(string(buf[:n]), "synctest bubble ")
	if !ok {
		return ""
	}
	bubble, _, _ = strings.Cut(bubble, "]")
	for n = len(buf); n == len(buf); { // else the last stack is cut off
		buf = make([]byte, 2*len(buf))
		n = runtime.Stack(buf, true)
	}
	var left []string
	for i, stack := range strings.Split(string(buf[:n]), "\n\n") {
		head, _, _ := strings.Cut(stack, "\n")
		if i > 0 && strings.Contains(head, "synctest bubble "+bubble+"]") && !strings.Contains(stack, "testing/synctest.Test") {
			left = append(left, stack)
		}
	}
	return strings.Join(left, "\n\n")
}

// disagreed judges what a member's audit has found. A write that no owner has may have been lost when as many
// nodes were out at once as there are copies, or may be on the other side of a split that has as many.
func (w *World) disagreed(m *member, d report.Disagreement) {
	w.note("n%d: %v", m.number, d)
	w.mu.Lock()
	apart := 0
	for _, other := range w.members {
		if other.node != nil && (other.running || other.out) && !m.sees[other.node.Self().Incarnation] {
			apart++
		}
	}
	lossy := w.unrest.losses > 0 || apart >= w.script.Copies
	w.mu.Unlock()
	if !lossy || slices.ContainsFunc(d.Holders, func(h report.Holder) bool { return h.Written >= d.Version }) {
		w.violate("copies disagree", "n%d: %v: %+v", m.number, d, d.Holders)
	}
}
