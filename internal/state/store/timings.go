package store

import (
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/stats"
)

// SampledHits is of how many hits one is measured, which then counts for so many.
const HitSampleInterval = 64

// An Outcome is how a request of this process for one key ended.
type Outcome uint8

// The outcomes of requests. The first two are sampled.
const (
	GotNear     Outcome = iota
	GotLocal             // what this node holds
	GotLocalSlow           // the same, where there was more to do than to read it
	GotPeer             // another member held it
	GotNegative         // it was held that there is no value
	GotLoad             // it was loaded, here or by another member
	GotAbsent           // the cluster holds nothing, and there was no value to load
	GotError
	SetOK
	SetConflict // a condition was not met
	SetError
	DeleteOK
	DeleteConflict
	DeleteError
	numOutcomes
)

// Times are how long things took in a cache of this process, and how old its entries were.
type Timings struct {
	requests   [numOutcomes]stats.Recorder
	Loads      stats.Recorder
	AgeAtHit      stats.Recorder // the age of an entry; sampled
	AgeAtEviction stats.Recorder

	addOverhead func(bytes int64) // told what memory the histograms take, with no lock held
	unreported  atomic.Int64      // what it was not told yet
}

// timesBytes is what Times take in which nothing was counted.
const timingsBytes = 640

// Took notes how long a request took that stands for so many.
func (t *Timings) RecordRequest(o Outcome, d time.Duration, weight int64) { t.Add(&t.requests[o], d, weight) }

// Add adds to one of the recorders. No lock may be held.
func (t *Timings) Add(r *stats.Recorder, d time.Duration, weight int64) {
	if allocated := r.Add(d, weight); allocated != 0 || t.unreported.Load() != 0 {
		t.addOverhead(allocated + t.unreported.Swap(0))
	}
}

// Evicted notes the age of an entry that was evicted. Locks may be held.
func (t *Timings) RecordEviction(age time.Duration) { t.unreported.Add(t.AgeAtEviction.Add(age, 1)) }

// Misses returns how many requests no member held an answer to.
func (t *Timings) Misses() int64 {
	return stats.Read(&t.requests[GotLoad], &t.requests[GotAbsent], &t.requests[GotError]).Count
}

// Sets returns how many keys callers of this process have set, or tried to.
func (s *Namespace) Sets() int64 { return s.countOutcomes(SetOK, SetConflict, SetError) }

// Deletes is the same for deletes.
func (s *Namespace) Deletes() int64 { return s.countOutcomes(DeleteOK, DeleteConflict, DeleteError) }

func (s *Namespace) countOutcomes(outcomes ...Outcome) (count int64) {
	if t := s.Timings.Load(); t != nil {
		for _, o := range outcomes {
			count += stats.Read(&t.requests[o]).Count
		}
	}
	return count
}

// Requests are those that ended in one way.
type RequestStats struct {
	Op, Result string
	Count      int64
	Time       stats.Histogram
}

// endings says for people what outcomes are.
var outcomeLabels = [...]struct {
	op, result string
	of         []Outcome
}{
	{"get", "near", []Outcome{GotNear}},
	{"get", "store", []Outcome{GotLocal, GotLocalSlow}},
	{"get", "peer", []Outcome{GotPeer}},
	{"get", "negative", []Outcome{GotNegative}},
	{"get", "load", []Outcome{GotLoad}},
	{"get", "absent", []Outcome{GotAbsent}},
	{"get", "error", []Outcome{GotError}},
	{"set", "ok", []Outcome{SetOK}},
	{"set", "conflict", []Outcome{SetConflict}},
	{"set", "error", []Outcome{SetError}},
	{"delete", "ok", []Outcome{DeleteOK}},
	{"delete", "conflict", []Outcome{DeleteConflict}},
	{"delete", "error", []Outcome{DeleteError}},
}

// Requests returns how the requests of this process for keys of a space ended, without what did not
// occur.
func (s *Namespace) Requests() (all []RequestStats) {
	t := s.Timings.Load()
	if t == nil {
		return nil
	}
	for _, e := range outcomeLabels {
		var recorders []*stats.Recorder
		r := RequestStats{Op: e.op, Result: e.result}
		for _, o := range e.of {
			recorders = append(recorders, &t.requests[o])
			switch o {
			case GotNear:
				r.Count += s.Count.NearHits.Sum()
			case GotLocal:
				r.Count += s.Count.OwnHits.Sum()
			default:
				r.Count += stats.Read(&t.requests[o]).Count
			}
		}
		if r.Count > 0 {
			r.Time = stats.Read(recorders...)
			all = append(all, r)
		}
	}
	return all
}
