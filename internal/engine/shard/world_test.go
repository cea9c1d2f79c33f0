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

// An answer is on its way.
type answer struct {
	to *node
	Answer
	copied *data
}

type world struct {
	rules
	seed    uint64
	copies  int
	rand    *rand.Rand
	nodes   []*node
	writes  []*write
	answers []answer
	cut     uint64     // links, each way by itself
	away    uint64     // the nodes that were out since all was well last
	t       *testing.T // hears all that happens, if there is one
}

// rules can be taken out.
type rules struct{ noTerms, noCounts, noEarlier, noWaits, noRounds bool }

func (w *world) say(format string, args ...any) {
	if w.t != nil {
		w.t.Logf(format, args...)
	}
}

func (w *world) join() {
	id := uint64(len(w.nodes))
	n := &node{w: w, id: id, m: New(id, 1), data: data{entries: [keys]int{-1, -1, -1}, floor: -1}}
	var seed *node
	if alone := len(w.nodes) > 2 && w.rand.IntN(8) == 0; !alone { // else it finds nobody, and is a cluster of its own
		for _, o := range w.nodes {
			if o.runs() {
				seed = o
			}
		}
	}
	var facts facts
	if seed == nil {
		facts[id] = fact{1, active}
	} else {
		facts = seed.view.facts
		facts[id] = fact{1, joining}
	}
	n.view = w.picture(facts)
	n.view.of = n
	w.nodes = append(w.nodes, n)
	w.say("n%d joins", id)
	n.m.Follow(n.view)
	if seed != nil {
		seed.learn(n.view)
	}
}

// take gives a write to a node. One that sees another view brings it on to the holders that it
// sees, before it confirms.
func (w *world) take(from, n *node, number int, asked uint64) (confirmed, refused bool) {
	if !from.reaches(n) {
		return false, false
	}
	if !n.apply(w, number) {
		return false, true
	}
	if asked |= n.bit(); n.view.digest != from.view.digest || len(n.former) > 0 {
		for _, id := range n.takers() {
			if asked&(1<<id) == 0 {
				if ok, refused := w.take(n, w.nodes[id], number, asked); !ok {
					return false, refused
				}
			}
		}
	}
	return true, false
}

// deliver brings a write to one holder more, and acknowledges it when all have it.
func (w *world) deliver(number int) {
	wr := w.writes[number]
	if wr.end != nil || !wr.by.runs() || wr.by.away {
		return
	}
	if !wr.by.apply(w, number) { // it may have gone from here with the shard
		w.stampAgain(wr)
		return
	}
	for _, id := range wr.by.takers() {
		if wr.has&(1<<id) != 0 {
			continue
		}
		ok, refused := w.take(wr.by, w.nodes[id], number, 1<<wr.by.id)
		if ok {
			wr.has |= 1 << id
		}
		if refused {
			w.stampAgain(wr)
		}
		return
	}
	wr.end = wr.by.view
	w.say("write %d is acknowledged by n%d: %b", number, wr.by.id, wr.has)
}

// stampAgain makes a write that a member refused anew.
func (w *world) stampAgain(wr *write) {
	w.stamp(wr.by, wr.key, wr.delete)
	wr.by = &node{dead: true}
}

func (w *world) stamp(n *node, key int, delete bool) {
	if len(w.writes) == 60 {
		return
	}
	number := len(w.writes)
	w.writes = append(w.writes, &write{key: key, delete: delete, by: n, has: n.bit()})
	n.apply(w, number)
	w.say("write %d: n%d stamps key %d, delete: %v", number, n.id, key, delete)
}

// ask sends the questions that a node has, and lets it do what it need not ask for.
func (w *world) ask(n *node) {
	if n.m.Phase(0) != Behind {
		n.away = false
	}
	if me := n.view.facts[n.id]; me.standing == joining && n.m.Phase(0) != Behind {
		n.set(n.id, active)
		return
	}
	if n.view.facts[n.id].standing == leaving && w.handedOver(n) {
		n.view.facts[n.id].standing = gone
		for _, o := range w.nodes {
			if n.reaches(o) {
				o.learn(n.view)
				break
			}
		}
		n.dead, n.left = true, true
		if len(n.view.target) < w.copies {
			w.away |= n.bit() // a copy goes with it
		}
		w.say("n%d has left", n.id)
		return
	}
	if n.m.Phase(0) == Foreign && n.seen != 0 && w.handedOver(n) {
		w.say("n%d drops what is left", n.id)
		n.data = data{entries: [keys]int{-1, -1, -1}, floor: -1}
	}
	for _, id := range n.m.Missing(0) {
		o := w.nodes[id]
		if !n.reaches(o) {
			continue
		}
		a := answer{to: n, Answer: Answer{
			From: Member{ID: id, Term: n.m.living[id].term}, Asked: n.m.Round(0),
		}}
		if !o.view.Holds(n.id, 0) || o.view.facts[n.id].term != n.view.facts[n.id].term {
			if !w.noCounts {
				continue
			}
		}
		if !w.noWaits {
			a.Waits = o.m.Missing(0)
		}
		if o.seen&^n.seen != 0 {
			had := o.data
			a.copied = &had
		}
		w.answers = append(w.answers, a)
	}
}

// handedOver reports whether all others see what a node sees, and hold all that they will.
func (w *world) handedOver(n *node) bool {
	for id, f := range n.view.facts {
		if o := uint64(id); o != n.id && f.lives() && (!n.reaches(w.nodes[id]) || w.nodes[id].view.digest != n.view.digest || w.nodes[id].m.Phase(0) == Behind) {
			return false
		}
	}
	return true
}

// arrive brings an answer.
func (w *world) arrive(i int) {
	a := w.answers[i]
	w.answers = slices.Delete(w.answers, i, i+1)
	if !a.to.runs() {
		return
	}
	if w.noRounds {
		a.Asked = a.to.m.Round(0)
	}
	if a.copied != nil && a.Asked == a.to.m.Round(0) {
		a.to.merge(*a.copied)
	}
	a.to.m.Told(a.Answer)
	w.say("n%d hears n%d: copied %v, waits %v: phase %d", a.to.id, a.From.ID, a.copied != nil, a.Waits, a.to.m.Phase(0))
}

// agree tells a node that all living members see what it sees.
func (w *world) agree(n *node) {
	for id, f := range n.view.facts {
		if !f.lives() {
			continue
		}
		if o := w.nodes[id]; !o.dead && (o.stopped || o.view.digest != n.view.digest) {
			return
		}
	}
	n.former = nil
}

// fault does something bad to a node.
func (w *world) fault(n *node) {
	running := 0
	for _, o := range w.nodes {
		if o.runs() {
			running++
		}
	}
	switch o := w.nodes[w.rand.IntN(len(w.nodes))]; w.rand.IntN(7) {
	case 0:
		if running > 2 && w.rand.IntN(3) == 0 {
			n.dead = true
			w.say("n%d dies", n.id)
		}
	case 1:
		if running > 1 {
			n.stopped = true
			w.say("n%d is stopped", n.id)
		}
	case 2, 3:
		if o != n {
			w.cut |= 1 << (n.id*8 + o.id)
			w.say("nothing of n%d comes to n%d", n.id, o.id)
		}
	case 4: // taken for dead, though it lives
		if o != n && n.view.facts[o.id].lives() && w.cut != 0 {
			n.set(o.id, gone)
		}
	case 5:
		if len(w.nodes) < mostNodes {
			w.join()
		}
	case 6:
		if running > 2 && n.view.facts[n.id].standing == active {
			n.set(n.id, leaving)
		}
	}
}

func (w *world) step() {
	n := w.nodes[w.rand.IntN(len(w.nodes))]
	if n.stopped && !n.dead && w.rand.IntN(12) == 0 {
		n.stopped = false
		w.say("n%d goes on", n.id)
		n.comeBack(n.view.facts)
	}
	if !n.runs() {
		return
	}
	o := w.nodes[w.rand.IntN(len(w.nodes))]
	switch what := w.rand.IntN(100); {
	case what < 2:
		w.fault(n)
	case what < 4:
		if w.rand.IntN(2) == 0 {
			w.cut = 0
		}
	case what < 8: // heartbeats find what does not run
		if !o.runs() && n.view.facts[o.id].lives() {
			n.set(o.id, gone)
		}
	case what < 35:
		if n.reaches(o) {
			n.learn(o.view)
		}
	case what < 45:
		w.agree(n)
	case what < 60:
		w.ask(n)
	case what < 80:
		if len(w.answers) > 0 {
			w.arrive(w.rand.IntN(len(w.answers)))
		}
	case what < 84:
		if slices.Contains(n.view.owners, n.id) && n.m.Phase(0) == Whole {
			key := w.rand.IntN(8 * keys)
			w.stamp(n, min(key%(keys+1), keys), key%(keys+1) == keys || key < keys)
		}
	case what < 85: // makes room
		if key := w.rand.IntN(keys); n.entries[key] >= 0 {
			n.floor = max(n.floor, n.entries[key])
			n.entries[key] = -1
		}
	default:
		if len(w.writes) > 0 {
			w.deliver(w.rand.IntN(len(w.writes)))
		}
	}
}

// judge forgives what was acknowledged before as many members were out as there are copies, or all
// that had it.
func (w *world) judge() {
	well := true
	for _, n := range w.nodes {
		out := !n.left && (n.stopped || n.dead || n.away)
		for _, o := range w.nodes {
			f := o.view.facts[n.id]
			out = out || o.runs() && f.standing == gone && !n.dead
			well = well && !(o.runs() && n.dead && f.lives())
		}
		if out && !(n.dead && w.settled(n)) {
			w.away |= n.bit()
			well = false
		}
		well = well && (n.dead || len(n.view.owners) == w.copies && (n.m.Phase(0) == Whole || n.m.Phase(0) == Foreign))
	}
	for number, wr := range w.writes {
		for _, n := range w.nodes {
			wr.had |= n.seen >> number & 1 << n.id
		}
		wr.forgiven = wr.forgiven || wr.end != nil && (bits.OnesCount64(w.away) >= w.copies || wr.had&^w.away == 0)
	}
	if well {
		w.away = 0
	}
}

// settled reports whether all know that a dead node is gone, and hold what it held.
func (w *world) settled(dead *node) bool {
	for _, n := range w.nodes {
		if n.runs() && (n.view.facts[dead.id].lives() || n.m.Phase(0) == Behind || n.away) {
			return false
		}
	}
	return true
}

// wrong returns what a reader could see that is wrong.
func (w *world) wrong() string {
	w.judge()
	for _, n := range w.nodes {
		if !n.runs() || n.m.Phase(0) != Whole || !slices.Contains(n.view.owners, n.id) {
			continue
		}
		for number, wr := range w.writes {
			if wr.end == nil || wr.forgiven || !n.view.knows(wr.end) {
				continue
			}
			for key, stands := range n.entries {
				if wr.of(key) && stands >= 0 && stands < number {
					return fmt.Sprintf("n%d serves write %d of key %d after write %d", n.id, stands, key, number)
				}
			}
			if n.seen&(1<<number) == 0 && !w.onOtherSide(n, number) {
				return fmt.Sprintf("n%d serves without write %d", n.id, number)
			}
		}
	}
	return ""
}

// onOtherSide reports whether a write is with living members, and a node takes all of them for
// dead: each side of a split has its own values.
func (w *world) onOtherSide(n *node, number int) bool {
	other := false
	for _, o := range w.nodes {
		if o.runs() && o.seen&(1<<number) != 0 {
			if n.view.facts[o.id].lives() {
				return false
			}
			other = true
		}
	}
	return other
}

// end lets all go on, ends the faults, and returns what does not come right.
func (w *world) end() string {
	w.cut = 0
	for _, n := range w.nodes {
		if n.stopped && !n.dead {
			n.stopped = false
			n.comeBack(n.view.facts)
		}
	}
	for range 40 {
		for _, n := range w.nodes {
			if !n.runs() {
				continue
			}
			for _, o := range w.nodes {
				if o.runs() {
					n.learn(o.view)
				} else if n.view.facts[o.id].lives() {
					n.set(o.id, gone)
				}
			}
			w.agree(n)
			w.ask(n)
			for len(w.answers) > 0 {
				w.arrive(0)
			}
			if wrong := w.wrong(); wrong != "" {
				return wrong
			}
		}
	}
	for _, n := range w.nodes {
		if n.runs() && (n.m.Phase(0) != Whole && n.m.Phase(0) != Foreign || n.view.facts[n.id].standing == joining) {
			return fmt.Sprintf("n%d does not come right: phase %d, missing %v", n.id, n.m.Phase(0), n.m.Missing(0))
		}
	}
	return ""
}

const steps = 600 // of a script

// play plays one script. served counts nodes that may serve, a step each.
func play(t *testing.T, seed uint64, r rules) (w *world, wrong string, served int) {
	w = &world{t: t, rules: r, seed: seed, copies: 2 + int(seed%2), rand: rand.New(rand.NewPCG(seed, 1))}
	for range 3 {
		w.join()
	}
	for range steps {
		w.step()
		if wrong = w.wrong(); wrong != "" {
			return w, wrong, served
		}
		for _, n := range w.nodes {
			if n.runs() && n.m.Phase(0) == Whole {
				served++
			}
		}
	}
	return w, w.end(), served
}

var scripts = flag.Uint64("scripts", 0, "how many scripts the model plays; 0: 1,000, or 10,000 with PEERCACHE_TESTS=all")

func TestModel(t *testing.T) {
	count := *scripts
	if count == 0 {
		if count = 1000; long.All() {
			count = 10_000
		}
	}
	served, judged := 0, 0
	for seed := range count {
		w, wrong, s := play(nil, seed, rules{})
		if wrong != "" {
			play(t, seed, rules{})
		}
		require.Empty(t, wrong, "seed %d", seed)
		served += s
		for _, wr := range w.writes {
			if wr.end != nil && !wr.forgiven {
				judged++
			}
		}
	}
	t.Logf("%.2f nodes may serve at a time, %.1f acknowledged writes of a script are judged", float64(served)/float64(count*steps), float64(judged)/float64(count))
}

// TestModelRules takes out one rule after the other, which shows.
func TestModelRules(t *testing.T) {
	long.Test(t)
	for _, c := range []struct {
		name  string
		first uint64 // so that it shows soon
		rules
	}{
		{"terms", 0, rules{noTerms: true}},
		{"being counted", 0, rules{noCounts: true}},
		{"earlier views", 0, rules{noEarlier: true}},
		{"what others wait for", 10_000, rules{noWaits: true}},
		{"rounds", 27_000, rules{noRounds: true}},
	} {
		t.Run(c.name, func(t *testing.T) {
			for seed := c.first; seed < c.first+100_000; seed++ {
				if _, wrong, _ := play(nil, seed, c.rules); wrong != "" {
					t.Logf("script %d: %s", seed, wrong)
					return
				}
			}
			require.Fail(t, "nothing shows that the rule is needed")
		})
	}
}
