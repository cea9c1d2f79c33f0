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
	maxEvents = 256
	// sameEvent is how far apart members may tell of one and the same.
	mergeWindow = 10 * time.Second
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
	if len(j.events) < maxEvents {
		j.events = append(j.events, e)
	} else {
		j.events[j.count%maxEvents] = e
	}
	j.count++
}

// list returns the events, the first first.
func (j *journal) list() []report.Event {
	j.mu.Lock()
	defer j.mu.Unlock()
	from := 0
	if len(j.events) == maxEvents {
		from = j.count % maxEvents
	}
	return append(slices.Clone(j.events[from:]), j.events[:from]...)
}

// Viewed notes what changed between two views. before may be nil.
func (s *Inspector) RecordViewChange(before, after *cluster.View) {
	at := after.Since
	record := func(kind report.Kind, m *ring.Member, text string) {
		s.journal.add(report.Event{Time: at, Kind: kind, Member: idOf(m.Incarnation), Text: fmt.Sprintf("%s %s", m, text)})
	}
	log := func(text string, m *ring.Member) {
		if m.Incarnation != s.Local.Incarnation {
			s.Local.Log.Info(text, "peer", m.String(), "members", len(after.Members))
		}
	}
	for _, m := range after.MemberChanges(before) {
		switch {
		case m.New == nil && m.Old.State == ring.Leaving:
			record(report.Left, m.Old, "left")
			log("member left", m.Old)
		case m.New == nil:
			record(report.Lost, m.Old, "is gone and had not said so: it was killed, crashed, or is cut off")
			log("member died, or is cut off", m.Old)
		case m.Old == nil:
			record(report.Joined, m.New, "is "+m.New.State.String())
			log("member joined", m.New)
		case m.Old.State != m.New.State:
			record(report.State, m.New, "is "+m.New.State.String())
		}
	}
	if before == nil || before.Current != after.Current {
		if shards := after.Change(before, s.Local.Incarnation).Promoted; shards > 0 {
			s.journal.add(report.Event{Time: at, Kind: report.Promoted, Digest: FormatDigest(after.Digest), Shards: shards})
		}
	}
}

// Filled notes that this node holds all that it should again.
func (s *Inspector) RecordSynced(shards int) {
	s.journal.add(report.Event{Time: s.Local.Clock.Now(), Kind: report.Synced, Digest: FormatDigest(s.Local.View.Load().Digest), Shards: shards})
}

// Paused notes that this process did not run for a while.
func (s *Inspector) RecordPause(d time.Duration) {
	self := s.Local.Self()
	s.journal.add(report.Event{
		Time: s.Local.Clock.Now(), Kind: report.Paused, Member: idOf(self.Incarnation),
		Text: fmt.Sprintf("%s did not run for %v", self, d.Round(time.Millisecond)),
	})
}

// Disagreed notes that an owner of a key lacks a write.
func (s *Inspector) RecordMismatch(text string) {
	s.journal.add(report.Event{Time: s.Local.Clock.Now(), Kind: report.Mismatch, Text: text})
}

// Replaced notes that this node was in a group of its own, and went over to another one.
func (s *Inspector) RecordGroupReplaced() {
	self := s.Local.Self()
	s.journal.add(report.Event{
		Time: s.Local.Clock.Now(), Kind: report.Replaced, Member: idOf(self.Incarnation),
		Text: fmt.Sprintf("%s went over to another group: what it held of linearizable caches is gone", self),
	})
}

// Unsaved notes that a file of SnapshotDir could not be written or read.
func (s *Inspector) RecordSnapshotError(text string) {
	self := s.Local.Self()
	s.journal.add(report.Event{Time: s.Local.Clock.Now(), Kind: report.Unsaved, Member: idOf(self.Incarnation), Text: fmt.Sprintf("%s: %s", self, text)})
}

// events takes the events out of what members said and puts them in one list, the latest first. What
// several tell of is one event.
func (s *Inspector) collectEvents(c *report.Cluster) []report.Event {
	var all []report.Event
	collect := func(by string, events []report.Event, offset time.Duration) {
		for _, e := range events {
			e.Time, e.By = e.Time.Add(-offset), []string{by}
			all = append(all, e)
		}
	}
	isClient := true
	for i := range c.Members {
		m := &c.Members[i]
		if m.Node == nil {
			continue
		}
		offset := time.Duration(0)
		if m.Seen != nil {
			offset = time.Duration(m.Seen.ClockOffsetMs * float64(time.Millisecond))
		}
		isClient = isClient && m.ID != c.By
		collect(m.ID, m.Node.Events, offset)
		m.Node.Events = nil
	}
	if isClient { // a client is no member, and has seen things as well
		collect(c.By, s.journal.list(), 0)
	}
	slices.SortStableFunc(all, func(a, b report.Event) int { return a.Time.Compare(b.Time) })
	return mergeEvents(all)
}

// merge makes one event of those that are the same.
func mergeEvents(all []report.Event) []report.Event {
	type eventKey struct {
		kind                 report.Kind
		member, text, digest string
	}
	last := make(map[eventKey]int) // of each its last place in merged
	merged := make([]report.Event, 0, len(all))
	for _, e := range all {
		key := eventKey{e.Kind, e.Member, e.Text, e.Digest}
		i, ok := last[key]
		duplicate := ok && slices.Contains(merged[i].By, e.By[0])
		// What is copied after a change may come to an end more than once.
		if !ok || e.Time.Sub(merged[i].Time) > mergeWindow || duplicate && e.Kind != report.Synced {
			last[key] = len(merged)
			merged = append(merged, e)
			continue
		}
		if !duplicate {
			merged[i].By = append(merged[i].By, e.By...)
		}
		merged[i].Shards += e.Shards
		if e.Kind == report.Synced { // it is over when the last has all
			merged[i].Time = e.Time
		}
	}
	for i := range merged {
		switch e := &merged[i]; e.Kind {
		case report.Promoted:
			e.Text = fmt.Sprintf("%s another primary", pluralize(e.Shards, "shard has", "shards have"))
		case report.Synced:
			e.Text = fmt.Sprintf("%s complete again: nothing is missing", pluralize(e.Shards, "copy of a shard is", "copies of shards are"))
		}
	}
	slices.SortStableFunc(merged, func(a, b report.Event) int {
		return cmp.Or(b.Time.Compare(a.Time), rank(b.Kind)-rank(a.Kind))
	})
	return merged[:min(len(merged), maxEvents)]
}

func pluralize(n int, singular, plural string) string {
	if n == 1 {
		return "1 " + singular
	}
	return fmt.Sprintf("%d %s", n, plural)
}

// rank orders events of one moment: what follows from another comes after it.
func rank(k report.Kind) int {
	return slices.Index([]report.Kind{report.Paused, report.Lost, report.Left, report.Joined, report.State, report.Promoted, report.Synced, report.Mismatch, report.Replaced, report.Unsaved}, k)
}
