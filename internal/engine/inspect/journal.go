package inspect

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/report"
)

const (
	mostEvents = 256
	// sameEvent is how far apart members may tell of one and the same.
	sameEvent = 10 * time.Second
)

// A journal has the last events of this node.
type journal struct {
	mu     sync.Mutex
	events []report.Event // guarded by mu; a ring of mostEvents
	count  int            // guarded by mu; of all there were
}

func (j *journal) add(e report.Event) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if len(j.events) < mostEvents {
		j.events = append(j.events, e)
	} else {
		j.events[j.count%mostEvents] = e
	}
	j.count++
}

// list returns the events, the first first.
func (j *journal) list() []report.Event {
	j.mu.Lock()
	defer j.mu.Unlock()
	from := 0
	if len(j.events) == mostEvents {
		from = j.count % mostEvents
	}
	return append(slices.Clone(j.events[from:]), j.events[:from]...)
}

// Viewed notes what changed between two views. before may be nil.
func (s *Survey) Viewed(before, after *cluster.View) {
	at := after.Since
	note := func(kind report.Kind, m *ring.Member, text string) {
		s.journal.add(report.Event{Time: at, Kind: kind, Member: idOf(m.Incarnation), Text: fmt.Sprintf("%s %s", m, text)})
	}
	log := func(text string, m *ring.Member) {
		if m.Incarnation != s.Local.Incarnation {
			s.Local.Log.Info(text, "peer", m.String(), "members", len(after.Members))
		}
	}
	for _, m := range after.MemberChanges(before) {
		switch {
		case m.Is == nil && m.Was.State == ring.Leaving:
			note(report.Left, m.Was, "left")
			log("member left", m.Was)
		case m.Is == nil:
			note(report.Lost, m.Was, "is gone and had not said so: it was killed, crashed, or is cut off")
			log("member died, or is cut off", m.Was)
		case m.Was == nil:
			note(report.Joined, m.Is, "is "+m.Is.State.String())
			log("member joined", m.Is)
		case m.Was.State != m.Is.State:
			note(report.State, m.Is, "is "+m.Is.State.String())
		}
	}
	if before == nil || before.Current != after.Current {
		if shards := after.Change(before, s.Local.Incarnation).Promoted; shards > 0 {
			s.journal.add(report.Event{Time: at, Kind: report.Promoted, Digest: DigestOf(after.Digest), Shards: shards})
		}
	}
}

// Filled notes that this node holds all that it should again.
func (s *Survey) Filled(shards int) {
	s.journal.add(report.Event{Time: s.Local.Clock.Now(), Kind: report.Filled, Digest: DigestOf(s.Local.View.Load().Digest), Shards: shards})
}

// Paused notes that this process did not run for a while.
func (s *Survey) Paused(d time.Duration) {
	self := s.Local.Self()
	s.journal.add(report.Event{
		Time: s.Local.Clock.Now(), Kind: report.Paused, Member: idOf(self.Incarnation),
		Text: fmt.Sprintf("%s did not run for %v", self, d.Round(time.Millisecond)),
	})
}

// Disagreed notes that an owner of a key lacks a write.
func (s *Survey) Disagreed(text string) {
	s.journal.add(report.Event{Time: s.Local.Clock.Now(), Kind: report.Disagreed, Text: text})
}

// Replaced notes that this node was in a group of its own, and went over to another one.
func (s *Survey) Replaced() {
	self := s.Local.Self()
	s.journal.add(report.Event{
		Time: s.Local.Clock.Now(), Kind: report.Replaced, Member: idOf(self.Incarnation),
		Text: fmt.Sprintf("%s went over to another group: what it held of linearizable caches is gone", self),
	})
}

// Unsaved notes that a file of SnapshotDir could not be written or read.
func (s *Survey) Unsaved(text string) {
	self := s.Local.Self()
	s.journal.add(report.Event{Time: s.Local.Clock.Now(), Kind: report.Unsaved, Member: idOf(self.Incarnation), Text: fmt.Sprintf("%s: %s", self, text)})
}

// events takes the events out of what members said and puts them in one list, the latest first. What
// several tell of is one event.
func (s *Survey) events(c *report.Cluster) []report.Event {
	var all []report.Event
	take := func(by string, events []report.Event, ahead time.Duration) {
		for _, e := range events {
			e.Time, e.By = e.Time.Add(-ahead), []string{by}
			all = append(all, e)
		}
	}
	asker := true
	for i := range c.Members {
		m := &c.Members[i]
		if m.Node == nil {
			continue
		}
		ahead := time.Duration(0)
		if m.Seen != nil {
			ahead = time.Duration(m.Seen.ClockOffsetMs * float64(time.Millisecond))
		}
		asker = asker && m.ID != c.By
		take(m.ID, m.Node.Events, ahead)
		m.Node.Events = nil
	}
	if asker { // a client is no member, and has seen things as well
		take(c.By, s.journal.list(), 0)
	}
	slices.SortStableFunc(all, func(a, b report.Event) int { return a.Time.Compare(b.Time) })
	return merge(all)
}

// merge makes one event of those that are the same.
func merge(all []report.Event) []report.Event {
	type what struct {
		kind                 report.Kind
		member, text, digest string
	}
	last := make(map[what]int) // of each its last place in merged
	merged := make([]report.Event, 0, len(all))
	for _, e := range all {
		is := what{e.Kind, e.Member, e.Text, e.Digest}
		i, ok := last[is]
		told := ok && slices.Contains(merged[i].By, e.By[0])
		// What is copied after a change may come to an end more than once.
		if !ok || e.Time.Sub(merged[i].Time) > sameEvent || told && e.Kind != report.Filled {
			last[is] = len(merged)
			merged = append(merged, e)
			continue
		}
		if !told {
			merged[i].By = append(merged[i].By, e.By...)
		}
		merged[i].Shards += e.Shards
		if e.Kind == report.Filled { // it is over when the last has all
			merged[i].Time = e.Time
		}
	}
	for i := range merged {
		switch e := &merged[i]; e.Kind {
		case report.Promoted:
			e.Text = fmt.Sprintf("%s another primary", several(e.Shards, "shard has", "shards have"))
		case report.Filled:
			e.Text = fmt.Sprintf("%s complete again: nothing is missing", several(e.Shards, "copy of a shard is", "copies of shards are"))
		}
	}
	slices.SortStableFunc(merged, func(a, b report.Event) int {
		return cmp.Or(b.Time.Compare(a.Time), rank(b.Kind)-rank(a.Kind))
	})
	return merged[:min(len(merged), mostEvents)]
}

func several(n int, one, more string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprintf("%d %s", n, more)
}

// rank orders events of one moment: what follows from another comes after it.
func rank(k report.Kind) int {
	return slices.Index([]report.Kind{report.Paused, report.Lost, report.Left, report.Joined, report.State, report.Promoted, report.Filled, report.Disagreed, report.Replaced, report.Unsaved}, k)
}
