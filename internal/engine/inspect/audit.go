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

// The audit samples the writes of this process, reads them back from all owners
// after a delay, and reports owners that are missing a write. It is modeled on
// Meta's Polaris ("Cache made consistent", 2022).

// auditDelays lists the delays after a write at which the write is checked.
var auditDelays = [...]time.Duration{time.Second, 10 * time.Second, time.Minute}

const (
	pollInterval     = 250 * time.Millisecond // time between polls for due samples
	auditConcurrency = 64                     // maximum number of concurrent checks
	maxPendingBytes  = 1 << 20                // memory limit for samples; about 4,000
	sampleOverhead   = 256                    // bytes per sample, excluding the key
	warnInterval     = time.Minute
)

// An Auditor checks that sampled writes have reached all of their owners. It is
// safe for concurrent use.
type Auditor struct {
	AuditConfig
	counts     [len(auditDelays)]struct{ checked, mismatches atomic.Int64 }
	writes     atomic.Int64 // approximate number of writes by this process
	nextSample atomic.Int64 // write count of the next sample; written under mu
	wake       chan struct{}
	warned     clock.Throttle

	mu      sync.Mutex
	pending []*sample // guarded by mu
	bytes   int64     // guarded by mu; size of pending and in-flight samples
}

// AuditConfig holds the dependencies and settings of an Auditor.
type AuditConfig struct {
	Local       *local.Member
	Inspector   *Inspector
	Memory      *store.Memory
	SampleEvery int                       // average number of writes per sample
	OnMismatch  func(report.Disagreement) // called once per missing write; must not block
}

// NewAuditor returns a new Auditor. The caller must call Run to start the
// checks.
func NewAuditor(p AuditConfig) *Auditor {
	a := &Auditor{AuditConfig: p, wake: make(chan struct{}, 1)}
	a.nextSample.Store(a.sampleGap())
	return a
}

// sampleGap returns the number of writes until the next sample. The gap is
// randomized so that a program that writes keys in a fixed cycle does not
// always have the same keys sampled.
func (a *Auditor) sampleGap() int64 {
	every := min(max(int64(a.SampleEvery), 1), 1<<40)
	minGap := (every + 1) / 2
	return minGap + rand.Int64N(2*(every-minGap)+1)
}

// A sample is a write that has been selected for auditing.
type sample struct {
	cache, key, version string
	writtenAt           time.Duration
	expires             time.Duration // earliest expiry, or 0 if there is none
	round               int           // index of the next check in auditDelays
	due                 time.Duration // time of the next check
	missingSince        time.Duration // when missingCount took its current value, or 0
	missingCount        int           // number of owners missing the write
	reported            bool
}

func (w *sample) bytes() int64 { return sampleOverhead + int64(len(w.key)) }

// RecordWrite counts a write that all owners have acknowledged, and may sample
// it. minTTL is the minimum lifetime of the value, or 0 if the value does not
// expire.
func (a *Auditor) RecordWrite(cache, key string, v version.Version, minTTL time.Duration) {
	// To reduce contention on the shared counter, update it only for a random
	// one in step writes, and add step each time.
	step := min(max(int64(a.SampleEvery)/64, 1), 16)
	if rand.Int64N(step) != 0 || a.writes.Add(step) < a.nextSample.Load() {
		return
	}
	now := a.Local.Clock.Elapsed()
	w := &sample{
		cache:     cache,
		key:       strings.Clone(key),
		version:   v.String(),
		writtenAt: now,
		due:       now + auditDelays[0],
	}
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

// add queues a sample. It returns false if the memory limit has been reached or
// a concurrent write was sampled first.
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

// Run checks samples as they become due, until ctx is done.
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

// takeDue removes and returns up to auditConcurrency samples that are due. idle
// reports whether the queue was empty.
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

// evaluate updates the counters from the replicas' responses for a sample, and
// schedules the sample's next check.
func (a *Auditor) evaluate(w *sample, replicas []report.Holder) {
	now := a.Local.Clock.Elapsed()
	grace := a.Local.Timeouts.Convergence
	retryAt := now + grace/5
	// Stop auditing a write that is about to expire. A member that syncs the
	// shard after the expiry has no record of the write, and would wrongly
	// appear to have missed it.
	if w.expires != 0 && now >= w.expires-grace/5 {
		w.round = len(auditDelays)
		return
	}
	verdict, missing := compareReplicas(w.version, replicas)
	switch verdict {
	case verdictConsistent:
		a.counts[w.round].checked.Add(1)
	case verdictMissing:
		// Allow a grace period for repair, and for a newer write that has
		// reached only some of the owners.
		if w.missingSince == 0 || w.missingCount != missing {
			w.missingSince = now
			w.missingCount = missing
		}
		if now-w.missingSince < grace {
			w.due = retryAt
			return
		}
		a.counts[w.round].checked.Add(1)
		a.counts[w.round].mismatches.Add(1)
		a.reportMismatch(w, replicas)
	case verdictUnknown:
		w.missingSince = 0
		if now-w.writtenAt-auditDelays[w.round] < 3*grace {
			w.due = retryAt
			return
		}
	}
	w.missingSince = 0
	w.round++
	if w.round < len(auditDelays) {
		w.due = w.writtenAt + auditDelays[w.round]
	}
}

// A verdict is the result of checking whether the owners of a key have a write
// or a newer version.
type verdict uint8

const (
	verdictUnknown verdict = iota // some owners could not be checked
	verdictConsistent
	verdictMissing // at least one owner is missing the write
)

// compareReplicas determines whether the owners have the given version, and
// returns the number of owners that are missing it. An owner also counts as
// having the write if it has a newer version or a watermark that covers the
// write. The verdict is unknown unless all responding owners are synced and use
// the same routing table.
func compareReplicas(version string, replicas []report.Holder) (v verdict, missing int) {
	table := ""
	unreachable := false
	for _, h := range replicas {
		switch {
		case h.Owner == 0:
		case h.Absent != "":
			unreachable = true
		case !h.Complete || (table != "" && h.Digest != table):
			return verdictUnknown, 0
		default:
			table = h.Digest
			// Version strings have a fixed length and sort in version order.
			if h.Written < version {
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

// reportMismatch reports that an owner is missing a write. Each sample is
// reported at most once.
func (a *Auditor) reportMismatch(w *sample, replicas []report.Holder) {
	if w.reported {
		return
	}
	w.reported = true
	now := a.Local.Clock.Elapsed()
	hash := a.Inspector.keyedHash(FormatDigest(ring.Hash(ring.Keyspace(w.cache), w.key)))
	d := report.Disagreement{
		Cache: w.cache, Hash: hash, Version: w.version,
		Time: a.Local.Clock.Now().Add(w.writtenAt - now), Holders: replicas,
	}
	a.Inspector.RecordMismatch(d.String())
	a.OnMismatch(d)
	if a.warned.Allow(a.Local.Clock, warnInterval) {
		a.Local.Warn("replica mismatch: "+d.String(),
			"cache", d.Cache, "hash", d.Hash, "version", d.Version)
	}
}

// AuditStats counts the audit checks that were made at a particular delay after
// a write. It is converted to peercache.AuditStats, so the two types must have
// the same fields.
type AuditStats struct {
	After               time.Duration
	Checked, Mismatches int64
}

// Stats returns the counters for each audit delay, shortest delay first.
func (a *Auditor) Stats() []AuditStats {
	rounds := make([]AuditStats, len(auditDelays))
	for i := range rounds {
		rounds[i] = AuditStats{auditDelays[i], a.counts[i].checked.Load(), a.counts[i].mismatches.Load()}
	}
	return rounds
}
