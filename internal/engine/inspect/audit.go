package inspect

import (
	"context"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/report"
)

// The audit samples the writes of this process, reads them from all owners a little
// later, and reports an owner that lacks a write. It follows Meta's Polaris ("Cache
// made consistent", 2022).

// after is when a write is read again.
var after = [...]time.Duration{time.Second, 10 * time.Second, time.Minute}

const (
	beat       = 250 * time.Millisecond // between two looks for writes that are due
	atOnce     = 64                     // writes that are read again at a time
	mostBytes  = 1 << 20                // of the writes that wait, which is some 4,000
	writeBytes = 256                    // of one, beside its key
	warnEvery  = time.Minute
)

// An Auditor reads writes again. Its methods may be called concurrently.
type Auditor struct {
	AuditParts
	counts [len(after)]struct{ checked, disagreed atomic.Int64 }
	writes atomic.Int64 // of this process, roughly
	next   atomic.Int64 // the one of writes to be read again; changed with mu held
	wake   chan struct{}
	warned clock.Rarely

	mu      sync.Mutex
	waiting []*write // guarded by mu
	bytes   int64    // guarded by mu; of those, and of the ones that are being read
}

// AuditParts are what an auditor works with.
type AuditParts struct {
	Local  *local.Member
	Survey *Survey
	Memory *store.Memory
	OneIn  int                       // of so many writes one is read again
	Found  func(report.Disagreement) // must not block
}

// NewAuditor returns an auditor that knows of no writes.
func NewAuditor(p AuditParts) *Auditor {
	a := &Auditor{AuditParts: p, wake: make(chan struct{}, 1)}
	a.next.Store(a.gap())
	return a
}

// gap returns how many writes there are from one that is read again to the next. It differs, for
// programs that write the same keys in turn.
func (a *Auditor) gap() int64 {
	oneIn := min(max(int64(a.OneIn), 1), 1<<40)
	least := (oneIn + 1) / 2
	return least + rand.Int64N(2*(oneIn-least)+1)
}

// A write is one that is read again.
type write struct {
	cache, key, version string
	at                  time.Duration
	until               time.Duration // when it expires at the earliest; 0: it does not
	reading             int           // which of after is next
	due                 time.Duration // when it is looked at next
	lacks               time.Duration // since when as many owners lack it as did when it was looked at last; 0: none did
	lacking             int           // how many those are
	told                bool
}

func (w *write) bytes() int64 { return writeBytes + int64(len(w.key)) }

// Wrote is told of each write that all owners have confirmed, and how long its value lives at least. 0: until it is
// written again.
func (a *Auditor) Wrote(cache, key string, v version.Version, lives time.Duration) {
	// The counter is shared by all cores. To write it less often, one random write in step adds step to it.
	step := min(max(int64(a.OneIn)/64, 1), 16)
	if rand.Int64N(step) != 0 || a.writes.Add(step) < a.next.Load() {
		return
	}
	now := a.Local.Clock.Elapsed()
	w := &write{cache: cache, key: strings.Clone(key), version: v.String(), at: now, due: now + after[0]}
	if lives != 0 {
		w.until = now + lives
	}
	if !a.add(w) {
		return
	}
	a.Memory.Spend(w.bytes())
	select {
	case a.wake <- struct{}{}:
	default:
	}
}

// add returns false if there is no room, or if another write was quicker.
func (a *Auditor) add(w *write) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.writes.Load() < a.next.Load() {
		return false
	}
	a.next.Add(a.gap())
	if a.bytes+w.bytes() > min(mostBytes, a.Memory.Size()/128) {
		return false
	}
	a.bytes += w.bytes()
	a.waiting = append(a.waiting, w)
	return true
}

// Run reads writes again until ctx ends.
func (a *Auditor) Run(ctx context.Context) {
	for ctx.Err() == nil {
		due, idle := a.take(a.Local.Clock.Elapsed())
		if idle {
			select {
			case <-a.wake:
			case <-ctx.Done():
			}
			continue
		}
		if len(due) == 0 {
			task.Sleep(ctx, beat)
			continue
		}
		holders := make([][]report.Holder, len(due))
		var asking sync.WaitGroup
		for i, w := range due {
			asking.Go(func() { holders[i] = a.Survey.Holders(ctx, w.cache, w.key) })
		}
		asking.Wait()
		if ctx.Err() != nil {
			return
		}
		freed := int64(0)
		for i, w := range due {
			a.judge(w, holders[i])
			if w.reading == len(after) {
				freed += w.bytes()
			}
		}
		a.putBack(due, freed)
		a.Memory.Spend(-freed)
	}
}

// take returns some of the writes that are due. idle: there are none at all.
func (a *Auditor) take(now time.Duration) (due []*write, idle bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	rest := a.waiting[:0]
	for _, w := range a.waiting {
		if w.due <= now && len(due) < atOnce {
			due = append(due, w)
		} else {
			rest = append(rest, w)
		}
	}
	clear(a.waiting[len(rest):])
	a.waiting = rest
	return due, len(due)+len(rest) == 0
}

func (a *Auditor) putBack(writes []*write, freed int64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.bytes -= freed
	for _, w := range writes {
		if w.reading < len(after) {
			a.waiting = append(a.waiting, w)
		}
	}
}

// judge goes on with a write by what its owners say.
func (a *Auditor) judge(w *write, holders []report.Holder) {
	now, patience := a.Local.Clock.Elapsed(), a.Local.Times.Agree
	again := now + patience/5
	if w.until != 0 && now >= w.until-patience/5 { // a member that copied the shard later has no trace of it
		w.reading = len(after)
		return
	}
	verdict, lacking := compare(w.version, holders)
	switch verdict {
	case all:
		a.counts[w.reading].checked.Add(1)
	case some: // repair has its time, and so has a later write that is at one owner and on its way to another
		if w.lacks == 0 || w.lacking != lacking {
			w.lacks, w.lacking = now, lacking
		}
		if now-w.lacks < patience {
			w.due = again
			return
		}
		a.counts[w.reading].checked.Add(1)
		a.counts[w.reading].disagreed.Add(1)
		a.tell(w, holders)
	case unknown:
		w.lacks = 0
		if now-w.at-after[w.reading] < 3*patience {
			w.due = again
			return
		}
	}
	w.lacks = 0
	if w.reading++; w.reading < len(after) {
		w.due = w.at + after[w.reading]
	}
}

// A verdict says which owners have a write or something later of its key.
type verdict uint8

const (
	unknown verdict = iota // not all can tell, and none is known to lack it
	all
	some // one lacks it, or each
)

// compare looks which owners have a write, or know that they forgot it, and how many lack it. They can
// tell when they see one table, and hold all that they should by that.
func compare(version string, holders []report.Holder) (v verdict, lacking int) {
	table, silent := "", false
	for _, h := range holders {
		switch {
		case h.Owner == 0:
		case h.Absent != "":
			silent = true
		case !h.Complete || table != "" && h.Digest != table:
			return unknown, 0
		default:
			table = h.Digest
			if h.Written < version { // both have one length, and the order of versions
				lacking++
			}
		}
	}
	switch {
	case lacking > 0:
		return some, lacking
	case silent || table == "":
		return unknown, 0
	default:
		return all, 0
	}
}

// tell says once of a write that an owner lacks it.
func (a *Auditor) tell(w *write, holders []report.Holder) {
	if w.told {
		return
	}
	w.told = true
	now := a.Local.Clock.Elapsed()
	d := report.Disagreement{
		Cache: w.cache, Hash: DigestOf(ring.Hash(ring.Keyspace(w.cache), w.key)), Version: w.version,
		Time: a.Local.Clock.Now().Add(w.at - now), Holders: holders,
	}
	a.Survey.Disagreed(d.String())
	a.Found(d)
	if a.warned.Due(a.Local.Clock, warnEvery) {
		a.Local.Warn("copies disagree: "+d.String(), "cache", d.Cache, "key", d.Hash, "version", d.Version)
	}
}

// Reading is what came of reading writes again so long after they were made.
type Reading struct {
	After               time.Duration
	Checked, Mismatches int64
}

// Stats returns what came of all readings, the earliest first.
func (a *Auditor) Stats() []Reading {
	readings := make([]Reading, len(after))
	for i := range readings {
		readings[i] = Reading{after[i], a.counts[i].checked.Load(), a.counts[i].disagreed.Load()}
	}
	return readings
}
