package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
)

// A duel is one kind of work, done by one of our contenders and by a competitor in turns.
type duel struct {
	work        string
	ours, other string
	start       func(contender string, s Settings) (duellist, error)
}

// A duellist is a contender that is ready.
type duellist struct {
	turn func() (nanoseconds float64, err error) // for one operation
	stop func() error
}

func (d duel) name() string { return fmt.Sprintf("peercache, %s: %s", d.work, d.other) }

// duels returns all duels. It leaves out a duel if its server program is not installed.
func duels() []duel {
	const node, past = "peercache Cache", "peercache Cache, past the near tier"
	const memcached = "memcached, gomemcache"
	all := []duel{
		{"near hit, 1 goroutine", node, "otter", locally(0, 1)},
		{"near hit, 2 goroutines", node, "otter", locally(0, 2)},
		{"hit past the near tier, 4 goroutines", past, "freecache", locally(0, 4)},
		{"Set alone, 1 goroutine", node, "otter", locally(1, 1)},
		{"three reads to a write, 4 goroutines", node, "otter", locally(4, 4)},
		{"remote Get of 128 bytes, 64 goroutines", "peercache", "bare frames", remotely("peer", 128, peerManyCall)},
		{"remote Get of 4 KiB, 64 goroutines", "peercache", "redis, rueidis", remotely("peer4k", 4<<10, peerManyCall)},
		{"remote Get of 1 MiB, 64 goroutines", "peercache", memcached, remotely("peer1m", 1<<20, peerManyCall)},
		{"remote Get of 1 MiB, p50 of 1 goroutine", "peercache", memcached, remotely("peer1m", 1<<20, 1)},
	}
	return slices.DeleteFunc(all, func(d duel) bool {
		f, err := fetchOf(d.other)
		return err == nil && !f.isInstalled()
	})
}

// duelSection measures ratios so that the machine's changes of speed hit both sides alike.
func duelSection() *Section {
	var names []string
	for _, d := range duels() {
		names = append(names, d.name())
	}
	return &Section{
		Name:  "duel",
		Title: "In turns with a competitor",
		Text: "The work of the sections below. We and the competitor take turns of 50 ms in one process, with one heap; servers have processes of their own. " +
			"The competitor is not always the fastest one of its section. Past the near tier one read in five is a near hit all the same. " +
			"Times are for one operation, of all goroutines together. The last column is the median over the pairs of turns: above 1 we are faster.",
		Contenders: names,
		Pairs:      true,
		Columns: []Column{
			{Figure: "ours", Head: "ours, ns", Plain: true},
			{Figure: "other", Head: "theirs, ns", Plain: true},
			{Figure: "speed", Head: "our speed over theirs", Digits: 2, Plain: true},
		},
		Measure: func(contender string, s Settings) (Figures, error) {
			i := slices.Index(names, contender)
			if i < 0 {
				return nil, fmt.Errorf("no contender %q", contender)
			}
			return duels()[i].measure(s)
		},
	}
}

func (d duel) measure(s Settings) (_ Figures, err error) {
	// What starts first gets other pages of memory, and has been some percent slower for it.
	var sides [2]duellist
	for _, i := range rand.Perm(len(sides)) {
		if sides[i], err = d.start([]string{d.ours, d.other}[i], s); err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, sides[i].stop()) }()
	}
	if !s.Quick {
		growHeap()
	}
	other, ours, speed, err := inTurns(8*s.Time, sides[1].turn, sides[0].turn)
	return Figures{"ours": ours, "other": other, "speed": speed}, err
}

// locally is the work of the local sections, of which each writes-th operation is a write; 0: none.
func locally(writes, goroutines int) func(string, Settings) (duellist, error) {
	return func(contender string, s Settings) (duellist, error) {
		l, err := newLoop(contender, s, writes)
		return duellist{
			turn: func() (float64, error) {
				ops, took, misses := l.run(goroutines, turn)
				return float64(took) / float64(ops), l.check(ops, misses)
			},
			stop: func() error { l.c.Close(); return nil },
		}, err
	}
}

// remotely is the work of a section with a peer. Of a single goroutine the median counts.
func remotely(section string, size, goroutines int) func(string, Settings) (duellist, error) {
	return func(contender string, s Settings) (duellist, error) {
		f, err := newFetcher(section, contender, size, s)
		return duellist{
			turn: func() (float64, error) {
				got, err := fetchLoop(f.Getter, f.data, f.room[:goroutines], turn)
				switch {
				case err != nil:
					return 0, err
				case goroutines == 1:
					return float64(got.at(0.5)), nil
				}
				return float64(got.took) / float64(len(got.times)), nil
			},
			stop: f.stop,
		}, err
	}
}
