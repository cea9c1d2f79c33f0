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
var auditDelays = [...]time.Duration{time.Second, 10 * time.Second, time.Minute}

const (
	pollInterval     = 250 * time.Millisecond // between two looks for writes that are due
	auditConcurrency = 64                     // writes that are read again at a time
	maxPendingBytes  = 1 << 20                // of the writes that wait, which is some 4,000
	sampleOverhead   = 256                    // of one, beside its key
	warnInterval     = time.Minute
)

// An Auditor reads writes again. Its methods may be called concurrently.
type Auditor struct {
	AuditConfig
	counts     [len(auditDelays)]struct{ checked, disagreed atomic.Int64 }
	writes     atomic.Int64 // of this process, roughly
	nextSample atomic.Int64 // the one of writes to be read again; changed with mu held
	wake       chan struct{}
	warned     clock.Throttle

	mu      sync.Mutex
	pending []*sample // guarded by mu
	bytes   int64     // guarded by mu; of those, and of the ones that are being read
}

// AuditParts are what an auditor works with.
type AuditConfig struct {
	Local       *local.Member
	Inspector   *Inspector
	Memory      *store.Memory
	SampleEvery int                       // of so many writes one is read again
	OnMismatch  func(report.Disagreement) // must not block
}

// NewAuditor returns an auditor that knows of no writes.
func NewAuditor(p AuditConfig) *Auditor {
	a := &Auditor{AuditConfig: p, wake: make(chan struct{}, 1)}
	a.nextSample.Store(a.sampleGap())
	return a
}

// gap returns how many writes there are from one that is read again to the next. It differs, for
// programs that write the same keys in turn.
func (a *Auditor) sampleGap() int64 {
	every := min(max(int64(a.SampleEvery), 1), 1<<40)
	minGap := (every + 1) / 2
	return minGap + rand.Int64N(2*(every-minGap)+1)
}

// A write is one that is read again.
type sample struct {
	cache, key, version string
	writtenAt           time.Duration
	expires             time.Duration // when it expires at the earliest; 0: it does not
	round               int           // which of after is next
	due                 time.Duration // when it is looked at next
	missingSince        time.Duration // since when as many owners lack it as did when it was looked at last; 0: none did
	missingCount        int           // how many those are
	reported            bool
}

func (w *sample) bytes() int64 { return sampleOverhead + int64(len(w.key)) }

// Wrote is told of each write that all owners have confirmed, and how long its value lives at least. 0: until it is
// written again.
func (a *Auditor) RecordWrite(cache, key string, v version.Version, minTTL time.Duration) {
	// The counter is shared by all cores. To write it less often, one random write in step adds step to it.
	step := min(max(int64(a.SampleEvery)/64, 1), 16)
	if rand.Int64N(step) != 0 || a.writes.Add(step) < a.nextSample.Load() {
		return
	}
	now := a.Local.Clock.Elapsed()
	w := &sample{cache: cache, key: strings.Clone(key), version: v.String(), writtenAt: now, due: now + auditDelays[0]}
	if minTTL != 0 {
		w.expires = now + minTTL
	}
	if !a.add(w) {
		return
	}
	a.Memory.AddOverhead(w.bytes())
	select {
	case a.wake <- struct{}{}:
	default:
	}
}

// add returns false if there is no room, or if another write was quicker.
func (a *Auditor) add(w *sample) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.writes.Load() < a.nextSample.Load() {
		return false
	}
	a.nextSample.Add(a.sampleGap())
	if a.bytes+w.bytes() > min(maxPendingBytes, a.Memory.Size()/128) {
		return false
	}
	a.bytes += w.bytes()
	a.pending = append(a.pending, w)
	return true
}

// Run reads writes again until ctx ends.
func (a *Auditor) Run(ctx context.Context) {
	for ctx.Err() == nil {
		due, idle := a.takeDue(a.Local.Clock.Elapsed())
		if idle {
			select {
			case <-a.wake:
			case <-ctx.Done():
			}
			continue
		}
		if len(due) == 0 {
			task.Sleep(ctx, pollInterval)
			continue
		}
		replicas := make([][]report.Holder, len(due))
		var wg sync.WaitGroup
		for i, w := range due {
			wg.Go(func() { replicas[i] = a.Inspector.InspectKey(ctx, w.cache, w.key) })
		}
		wg.Wait()
		if ctx.Err() != nil {
			return
		}
		freed := int64(0)
		for i, w := range due {
			a.evaluate(w, replicas[i])
			if w.round == len(auditDelays) {
				freed += w.bytes()
			}
		}
		a.requeue(due, freed)
		a.Memory.AddOverhead(-freed)
	}
}

// take returns some of the writes that are due. idle: there are none at all.
func (a *Auditor) takeDue(now time.Duration) (due []*sample, idle bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	rest := a.pending[:0]
	for _, w := range a.pending {
		if w.due <= now && len(due) < auditConcurrency {
			due = append(due, w)
		} else {
			rest = append(rest, w)
		}
	}
	clear(a.pending[len(rest):])
	a.pending = rest
	return due, len(due)+len(rest) == 0
}

func (a *Auditor) requeue(writes []*sample, freed int64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.bytes -= freed
	for _, w := range writes {
		if w.round < len(auditDelays) {
			a.pending = append(a.pending, w)
		}
	}
}

// judge goes on with a write by what its owners say.
func (a *Auditor) evaluate(w *sample, replicas []report.Holder) {
	now, grace := a.Local.Clock.Elapsed(), a.Local.Timeouts.Convergence
	retryAt := now + grace/5
	if w.expires != 0 && now >= w.expires-grace/5 { // a member that copied the shard later has no trace of it
		w.round = len(auditDelays)
		return
	}
	verdict, missing := compareReplicas(w.version, replicas)
	switch verdict {
	case verdictConsistent:
		a.counts[w.round].checked.Add(1)
	case verdictMissing: // repair has its time, and so has a later write that is at one owner and on its way to another
		if w.missingSince == 0 || w.missingCount != missing {
			w.missingSince, w.missingCount = now, missing
		}
		if now-w.missingSince < grace {
			w.due = retryAt
			return
		}
		a.counts[w.round].checked.Add(1)
		a.counts[w.round].disagreed.Add(1)
		a.reportMismatch(w, replicas)
	case verdictUnknown:
		w.missingSince = 0
		if now-w.writtenAt-auditDelays[w.round] < 3*grace {
			w.due = retryAt
			return
		}
	}
	w.missingSince = 0
	if w.round++; w.round < len(auditDelays) {
		w.due = w.writtenAt + auditDelays[w.round]
	}
}

// A verdict says which owners have a write or something later of its key.
type verdict uint8

const (
	verdictUnknown verdict = iota // not all can tell, and none is known to lack it
	verdictConsistent
	verdictMissing // one lacks it, or each
)

// compare looks which owners have a write, or know that they forgot it, and how many lack it. They can
// tell when they see one table, and hold all that they should by that.
func compareReplicas(version string, replicas []report.Holder) (v verdict, missing int) {
	table, unreachable := "", false
	for _, h := range replicas {
		switch {
		case h.Owner == 0:
		case h.Absent != "":
			unreachable = true
		case !h.Complete || table != "" && h.Digest != table:
			return verdictUnknown, 0
		default:
			table = h.Digest
			if h.Written < version { // both have one length, and the order of versions
				missing++
			}
		}
	}
	switch {
	case missing > 0:
		return verdictMissing, missing
	case unreachable || table == "":
		return verdictUnknown, 0
	default:
		return verdictConsistent, 0
	}
}

// tell says once of a write that an owner lacks it.
func (a *Auditor) reportMismatch(w *sample, replicas []report.Holder) {
	if w.reported {
		return
	}
	w.reported = true
	now := a.Local.Clock.Elapsed()
	d := report.Disagreement{
		Cache: w.cache, Hash: FormatDigest(ring.Hash(ring.Keyspace(w.cache), w.key)), Version: w.version,
		Time: a.Local.Clock.Now().Add(w.writtenAt - now), Holders: replicas,
	}
	a.Inspector.RecordMismatch(d.String())
	a.OnMismatch(d)
	if a.warned.Allow(a.Local.Clock, warnInterval) {
		a.Local.Warn("copies disagree: "+d.String(), "cache", d.Cache, "key", d.Hash, "version", d.Version)
	}
}

// Reading is what came of reading writes again so long after they were made.
type AuditStats struct {
	After               time.Duration
	Checked, Mismatches int64
}

// Stats returns what came of all readings, the earliest first.
func (a *Auditor) Stats() []AuditStats {
	rounds := make([]AuditStats, len(auditDelays))
	for i := range rounds {
		rounds[i] = AuditStats{auditDelays[i], a.counts[i].checked.Load(), a.counts[i].disagreed.Load()}
	}
	return rounds
}
