package shard

import (
	"flag"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// A pendingResponse is a sync response that is in flight.
type pendingResponse struct {
	to *node
	Response
	copied *data
}

// A world is a simulated cluster.
type world struct {
	rules
	seed              uint64
	replicationFactor int
	rand              *rand.Rand
	nodes             []*node
	writes            []*write
	responses         []pendingResponse
	cut               uint64 // bitmask of failed one-way links
	// unavailable is a bitmask of the nodes that have been unavailable since
	// the cluster was last healthy.
	unavailable uint64
	t           *testing.T // receives the event log if non-nil
}

// rules has one flag to disable each protocol rule.
type rules struct{ noRejoins, noReplicaCheck, noPreviousOwners, noPending, noRounds bool }

func (w *world) logf(format string, args ...any) {
	if w.t != nil {
		w.t.Logf(format, args...)
	}
}

func (w *world) join() {
	id := uint64(len(w.nodes))
	n := &node{w: w, id: id, m: New(id, 1), entries: [keys]int{-1, -1, -1}, watermark: -1}
	var seed *node
	// Occasionally a node finds no seed and forms its own cluster.
	if alone := len(w.nodes) > 2 && w.rand.IntN(8) == 0; !alone {
		for _, o := range w.nodes {
			if o.isRunning() {
				seed = o
			}
		}
	}
	var states memberStates
	if seed == nil {
		states[id] = memberState{1, active}
	} else {
		states = seed.view.states
		states[id] = memberState{1, joining}
	}
	n.view = w.newView(states)
	n.view.node = n
	w.nodes = append(w.nodes, n)
	w.logf("n%d joins", id)
	n.m.ApplyView(n.view)
	if seed != nil {
		seed.mergeView(n.view)
	}
}

// receive delivers a write to n. If n's view differs from the sender's, n
// forwards the write to the replicas in its own view before acknowledging it.
func (w *world) receive(from, n *node, number int, asked uint64) (confirmed, refused bool) {
	if !from.reaches(n) {
		return false, false
	}
	if !n.apply(w, number) {
		return false, true
	}
	asked |= n.bit()
	if n.view.digest != from.view.digest || len(n.previousOwners) > 0 {
		for _, id := range n.replicationTargets() {
			if asked&(1<<id) == 0 {
				if ok, refused := w.receive(n, w.nodes[id], number, asked); !ok {
					return false, refused
				}
			}
		}
	}
	return true, false
}

// deliver sends a write to one more replica, or acknowledges the write if all
// replicas have it.
func (w *world) deliver(number int) {
	wr := w.writes[number]
	if wr.ackView != nil || !wr.primary.isRunning() || wr.primary.rejoining {
		return
	}
	// The primary may have dropped the write together with the shard.
	if !wr.primary.apply(w, number) {
		w.reissue(wr)
		return
	}
	for _, id := range wr.primary.replicationTargets() {
		if wr.ackedBy&(1<<id) != 0 {
			continue
		}
		ok, refused := w.receive(wr.primary, w.nodes[id], number, 1<<wr.primary.id)
		if ok {
			wr.ackedBy |= 1 << id
		}
		if refused {
			w.reissue(wr)
		}
		return
	}
	wr.ackView = wr.primary.view
	w.logf("write %d is acknowledged by n%d: %b", number, wr.primary.id, wr.ackedBy)
}

// reissue replaces a rejected write with a new write that has a higher version.
func (w *world) reissue(wr *write) {
	w.startWrite(wr.primary, wr.key, wr.delete)
	wr.primary = &node{dead: true}
}

func (w *world) startWrite(n *node, key int, delete bool) {
	if len(w.writes) == 60 {
		return
	}
	number := len(w.writes)
	w.writes = append(w.writes, &write{key: key, delete: delete, primary: n, ackedBy: n.bit()})
	n.apply(w, number)
	w.logf("write %d: n%d writes key %d, delete: %v", number, n.id, key, delete)
}

// sendRequests sends sync requests to n's pending sources. It also performs the
// local transitions that are due: becoming active, leaving, and dropping an
// orphaned shard.
func (w *world) sendRequests(n *node) {
	if n.m.Phase(0) != Syncing {
		n.rejoining = false
	}
	if me := n.view.states[n.id]; me.status == joining && n.m.Phase(0) != Syncing {
		n.setStatus(n.id, active)
		return
	}
	if n.view.states[n.id].status == leaving && w.handoffComplete(n) {
		n.view.states[n.id].status = gone
		for _, o := range w.nodes {
			if n.reaches(o) {
				o.mergeView(n.view)
				break
			}
		}
		n.dead = true
		n.left = true
		if len(n.view.target) < w.replicationFactor {
			// Too few members remain, so one copy of the data is lost.
			w.unavailable |= n.bit()
		}
		w.logf("n%d has left", n.id)
		return
	}
	if n.m.Phase(0) == NotHeld && n.seen != 0 && w.handoffComplete(n) {
		w.logf("n%d drops its orphaned shard", n.id)
		n.data = data{entries: [keys]int{-1, -1, -1}, watermark: -1}
	}
	for _, id := range n.m.PendingSources(0) {
		o := w.nodes[id]
		if !n.reaches(o) {
			continue
		}
		a := pendingResponse{to: n, From: Member{ID: id, Rejoins: n.m.alive[id].rejoins}, Round: n.m.Round(0)}
		if !o.view.IsWriteReplica(n.id, 0) || o.view.states[n.id].rejoins != n.view.states[n.id].rejoins {
			if !w.noReplicaCheck {
				continue
			}
		}
		if !w.noPending {
			a.Pending = o.m.PendingSources(0)
		}
		if o.seen&^n.seen != 0 {
			had := o.data
			a.copied = &had
		}
		w.responses = append(w.responses, a)
	}
}

// handoffComplete reports whether all other live members are reachable, share
// n's view, and have finished syncing.
func (w *world) handoffComplete(n *node) bool {
	for id, f := range n.view.states {
		if o := uint64(
			id,
		); o != n.id && f.isAlive() &&
			(!n.reaches(w.nodes[id]) || w.nodes[id].view.digest != n.view.digest || w.nodes[id].m.Phase(0) == Syncing) {
			return false
		}
	}
	return true
}

// deliverResponse delivers the in-flight response at index i.
func (w *world) deliverResponse(i int) {
	a := w.responses[i]
	w.responses = slices.Delete(w.responses, i, i+1)
	if !a.to.isRunning() {
		return
	}
	if w.noRounds {
		a.Round = a.to.m.Round(0)
	}
	if a.copied != nil && a.Round == a.to.m.Round(0) {
		a.to.merge(*a.copied)
	}
	a.to.m.HandleResponse(a.Response)
	w.logf(
		"n%d synced from n%d: copied %v, pending %v: phase %d",
		a.to.id,
		a.From.ID,
		a.copied != nil,
		a.Pending,
		a.to.m.Phase(0),
	)
}

// checkConverged clears n's previous owners if all live members share n's view.
func (w *world) checkConverged(n *node) {
	for id, f := range n.view.states {
		if !f.isAlive() {
			continue
		}
		if o := w.nodes[id]; !o.dead && (o.paused || o.view.digest != n.view.digest) {
			return
		}
	}
	n.previousOwners = nil
}

// injectFault applies a random fault or membership change that involves n.
func (w *world) injectFault(n *node) {
	running := 0
	for _, o := range w.nodes {
		if o.isRunning() {
			running++
		}
	}
	o := w.nodes[w.rand.IntN(len(w.nodes))]
	switch w.rand.IntN(7) {
	case 0:
		if running > 2 && w.rand.IntN(3) == 0 {
			n.dead = true
			w.logf("n%d dies", n.id)
		}
	case 1:
		if running > 1 {
			n.paused = true
			w.logf("n%d is paused", n.id)
		}
	case 2, 3:
		if o != n {
			w.cut |= 1 << (n.id*8 + o.id)
			w.logf("link from n%d to n%d fails", n.id, o.id)
		}
	case 4: // declare a possibly live member dead
		if o != n && n.view.states[o.id].isAlive() && w.cut != 0 {
			n.setStatus(o.id, gone)
		}
	case 5:
		if len(w.nodes) < maxNodes {
			w.join()
		}
	case 6:
		if running > 2 && n.view.states[n.id].status == active {
			n.setStatus(n.id, leaving)
		}
	}
}

func (w *world) step() {
	n := w.nodes[w.rand.IntN(len(w.nodes))]
	if n.paused && !n.dead && w.rand.IntN(12) == 0 {
		n.paused = false
		w.logf("n%d resumes", n.id)
		n.rejoin(n.view.states)
	}
	if !n.isRunning() {
		return
	}
	o := w.nodes[w.rand.IntN(len(w.nodes))]
	switch roll := w.rand.IntN(100); {
	case roll < 2:
		w.injectFault(n)
	case roll < 4:
		if w.rand.IntN(2) == 0 {
			w.cut = 0
		}
	case roll < 8: // the failure detector finds a dead or paused node
		if !o.isRunning() && n.view.states[o.id].isAlive() {
			n.setStatus(o.id, gone)
		}
	case roll < 35:
		if n.reaches(o) {
			n.mergeView(o.view)
		}
	case roll < 45:
		w.checkConverged(n)
	case roll < 60:
		w.sendRequests(n)
	case roll < 80:
		if len(w.responses) > 0 {
			w.deliverResponse(w.rand.IntN(len(w.responses)))
		}
	case roll < 84:
		if slices.Contains(n.view.owners, n.id) && n.m.Phase(0) == Synced {
			key := w.rand.IntN(8 * keys)
			w.startWrite(n, min(key%(keys+1), keys), key%(keys+1) == keys || key < keys)
		}
	case roll < 85: // evict an entry
		if key := w.rand.IntN(keys); n.entries[key] >= 0 {
			n.watermark = max(n.watermark, n.entries[key])
			n.entries[key] = -1
		}
	default:
		if len(w.writes) > 0 {
			w.deliver(w.rand.IntN(len(w.writes)))
		}
	}
}

// markLosable marks the acknowledged writes that the cluster is allowed to
// lose. A write may be lost once replicationFactor members, or all members that
// received it, have been unavailable at the same time.
func (w *world) markLosable() {
	healthy := true
	for _, n := range w.nodes {
		out := !n.left && (n.paused || n.dead || n.rejoining)
		for _, o := range w.nodes {
			f := o.view.states[n.id]
			out = out || (o.isRunning() && f.status == gone && !n.dead)
			healthy = healthy && !(o.isRunning() && n.dead && f.isAlive())
		}
		if out && !(n.dead && w.recoveredFrom(n)) {
			w.unavailable |= n.bit()
			healthy = false
		}
		healthy = healthy &&
			(n.dead ||
				(len(n.view.owners) == w.replicationFactor && (n.m.Phase(0) == Synced || n.m.Phase(0) == NotHeld)))
	}
	for number, wr := range w.writes {
		for _, n := range w.nodes {
			wr.seenBy |= n.seen >> number & 1 << n.id
		}
		wr.mayBeLost = wr.mayBeLost ||
			(wr.ackView != nil &&
				(bits.OnesCount64(w.unavailable) >= w.replicationFactor || wr.seenBy&^w.unavailable == 0))
	}
	if healthy {
		w.unavailable = 0
	}
}

// recoveredFrom reports whether all running nodes have removed the dead node
// from their views and finished syncing.
func (w *world) recoveredFrom(dead *node) bool {
	for _, n := range w.nodes {
		if n.isRunning() && (n.view.states[dead.id].isAlive() || n.m.Phase(0) == Syncing || n.rejoining) {
			return false
		}
	}
	return true
}

// violation describes a consistency violation that a reader could observe, or
// returns "" if there is none.
func (w *world) violation() string {
	w.markLosable()
	for _, n := range w.nodes {
		if !n.isRunning() || n.m.Phase(0) != Synced || !slices.Contains(n.view.owners, n.id) {
			continue
		}
		for number, wr := range w.writes {
			if wr.ackView == nil || wr.mayBeLost || !n.view.includes(wr.ackView) {
				continue
			}
			for key, current := range n.entries {
				if wr.affects(key) && current >= 0 && current < number {
					return fmt.Sprintf("n%d serves write %d of key %d after write %d", n.id, current, key, number)
				}
			}
			if n.seen&(1<<number) == 0 && !w.onOtherSide(n, number) {
				return fmt.Sprintf("n%d serves without write %d", n.id, number)
			}
		}
	}
	return ""
}

// onOtherSide reports whether a write exists on running nodes, but only on
// nodes that n considers dead. Each side of a partition may serve its own
// values.
func (w *world) onOtherSide(n *node, number int) bool {
	other := false
	for _, o := range w.nodes {
		if o.isRunning() && o.seen&(1<<number) != 0 {
			if n.view.states[o.id].isAlive() {
				return false
			}
			other = true
		}
	}
	return other
}

// heal resumes all nodes, restores all links, and lets the cluster converge. It
// describes any violation or failure to converge, or returns "".
func (w *world) heal() string {
	w.cut = 0
	for _, n := range w.nodes {
		if n.paused && !n.dead {
			n.paused = false
			n.rejoin(n.view.states)
		}
	}
	for range 40 {
		for _, n := range w.nodes {
			if !n.isRunning() {
				continue
			}
			for _, o := range w.nodes {
				if o.isRunning() {
					n.mergeView(o.view)
				} else if n.view.states[o.id].isAlive() {
					n.setStatus(o.id, gone)
				}
			}
			w.checkConverged(n)
			w.sendRequests(n)
			for len(w.responses) > 0 {
				w.deliverResponse(0)
			}
			if violation := w.violation(); violation != "" {
				return violation
			}
		}
	}
	for _, n := range w.nodes {
		if n.isRunning() &&
			((n.m.Phase(0) != Synced && n.m.Phase(0) != NotHeld) || n.view.states[n.id].status == joining) {
			return fmt.Sprintf(
				"n%d did not converge: phase %d, pending sources %v",
				n.id,
				n.m.Phase(0),
				n.m.PendingSources(0),
			)
		}
	}
	return ""
}

const steps = 600 // number of steps per script

// runScript runs one random script and returns the first violation, if any.
// served is the number of synced nodes, summed over all steps.
func runScript(t *testing.T, seed uint64, r rules) (w *world, violation string, served int) {
	w = &world{t: t, rules: r, seed: seed, replicationFactor: 2 + int(seed%2), rand: rand.New(rand.NewPCG(seed, 1))}
	for range 3 {
		w.join()
	}
	for range steps {
		w.step()
		violation = w.violation()
		if violation != "" {
			return w, violation, served
		}
		for _, n := range w.nodes {
			if n.isRunning() && n.m.Phase(0) == Synced {
				served++
			}
		}
	}
	return w, w.heal(), served
}

var scripts = flag.Uint64(
	"scripts",
	0,
	"number of model scripts to run; default 1,000, or 10,000 with PEERCACHE_TESTS=scale",
)

func TestModel(t *testing.T) {
	count := *scripts
	if count == 0 {
		count = 1000
		if long.FullScale() {
			count = 10_000
		}
	}
	served := 0
	checked := 0
	for seed := range count {
		w, violation, s := runScript(nil, seed, rules{})
		if violation != "" {
			runScript(t, seed, rules{})
		}
		require.Empty(t, violation, "seed %d", seed)
		served += s
		for _, wr := range w.writes {
			if wr.ackView != nil && !wr.mayBeLost {
				checked++
			}
		}
	}
	t.Logf(
		"%.2f synced nodes per step, %.1f acknowledged writes checked per script",
		float64(served)/float64(count*steps),
		float64(checked)/float64(count),
	)
}

// TestModelRules disables each protocol rule in turn, and checks that the model
// then finds a violation.
func TestModelRules(t *testing.T) {
	long.Test(t)
	for _, c := range []struct {
		name  string
		first uint64 // first seed, chosen to find a violation quickly
		rules
	}{
		{"rejoin counts", 0, rules{noRejoins: true}},
		{"replica check", 0, rules{noReplicaCheck: true}},
		{"previous owners", 0, rules{noPreviousOwners: true}},
		{"transitive sources", 10_000, rules{noPending: true}},
		{"rounds", 27_000, rules{noRounds: true}},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := c.first; seed < c.first+100_000; seed++ {
				if _, violation, _ := runScript(nil, seed, c.rules); violation != "" {
					t.Logf("script %d: %s", seed, violation)
					return
				}
			}
			require.Fail(t, "no script fails without the rule")
		})
	}
}
