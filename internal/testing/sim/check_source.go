package sim

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/clock"
)

// This file checks the options in SourceScript.

// source returns the options of the key's cache.
func (c *checker) source() *SourceScript {
	if !hasLoader(c.key[0]) {
		return new(SourceScript)
	}
	return &c.result.Script.Source
}

// hasLoader reports whether op ran on a node that has a loader for the key.
func (c *checker) hasLoader(op *Op) bool {
	return hasLoader(c.key[0]) && !slices.Contains(c.result.Script.Loaderless, op.Node)
}

// isNotFound reports whether op is a load that returned ErrNotFound.
func (op *Op) isNotFound() bool { return op.Kind == Load && op.Outcome == Done && op.Value == "" }

// isReplicated reports whether the result of a load has certainly been stored
// and sent to all owners within loadReplicationTime, unless a write prevented it.
// During a fault, a node may instead load a key only for its own caller.
func (c *checker) isReplicated(load *Op) bool {
	return load.Outcome == Done && !load.mayStayLocal() && !load.Call.Unsettled && !load.Call.Slow &&
		c.undisturbed(load)
}

// checkAge checks the TTL and the StaleIfError of the cache for read r. writer
// is the write or load that produced the value.
func (c *checker) checkAge(r, writer *Op) {
	s := c.source()
	if r.Stale && (s.StaleIfError == 0 || r.Return.At < c.earliestEndOfTTL(writer)) {
		c.violate("early fallback", "%v\nwritten by %v", r, writer)
	}
	if s.TTL == 0 || writer.Outcome != Done {
		return
	}
	// The TTL of a delegated load starts when the primary receives the value.
	mayArriveLate := writer.Kind == Load && (writer.Call.AnyPaused || writer.Return.Slow || !c.undisturbed(writer))
	if mayArriveLate {
		return
	}
	limit := s.TTL + writer.stall()
	if r.Stale || r.Kind == GetMany { // GetMany does not say which values are stale.
		limit += s.StaleIfError
	}
	if r.Call.At > writer.Return.At+limit+expirySlack {
		c.violate("expired value", "%v\nwritten by %v", r, writer)
	}
}

// earliestEndOfTTL returns a lower bound on the time at which the value of writer
// becomes stale.
func (c *checker) earliestEndOfTTL(writer *Op) time.Duration {
	if writer.Kind == Update && writer.Old != "" { // Update keeps the expiry time.
		if old := c.writers()[writer.Old]; old != nil {
			return c.earliestEndOfTTL(old)
		}
	}
	s := c.source()
	return writer.Call.At + s.shortest(s.TTL) - expirySlack
}

// notFoundSince returns a load that has replaced the value of writer with
// ErrNotFound before read r, or nil if there is none.
func (c *checker) notFoundSince(writer, r *Op) *Op {
	// An overlapping load or a reload can start while the result of writer is on its way to the
	// owners. The two loads are then concurrent, and the first result wins.
	var delivered time.Duration
	if s := c.source(); writer.Kind == Load && (s.ShortWait != 0 || s.Hurried || s.TwoReleases) {
		delivered = writer.Return.At + stallTime + loadReplicationTime
	}
	// A write does not restart the callers that are waiting, so a caller that began before
	// the write may run its function for a load that is already invalid.
	return c.find(func(load *Op) bool {
		return load.isNotFound() && writer.Outcome == Done && load.Call.At >= delivered &&
			writer.Return.Seq < cmp.Or(load.Requested, &load.Call).Seq &&
			// In another domain, the load may have found no value to replace.
			writer.domain() == load.domain() &&
			c.isReplicated(load) && c.inAncestorDomain(load, r) &&
			load.Return.At+load.stall()+loadReplicationTime < r.Call.At
	})
}

// outlivesLag reports whether a load has read data from before write w because
// the source lags, and read r starts too late to return that data. The cache
// measures the lag from the key's last change, which may be later than w.
func (c *checker) outlivesLag(load, w, r *Op) bool {
	lag := c.source().Lag
	return lag > 0 && load.Kind == Load && w.Kind != Refresh && w.affects(load.Value) &&
		load.Call.Seq > w.Call.Seq && load.Call.At < w.Call.At+lag &&
		(c.inAncestorDomain(w, load) || c.inAncestorDomain(load, w)) &&
		r.Call.At > max(w.Return.At, load.Return.At)+lag+clock.MaxSkew+expirySlack
}

// checkNotFound checks a Get or GetMany that found no value although its node
// has a loader. A load must have returned ErrNotFound, and must not be outdated.
func (c *checker) checkNotFound(r *Op) {
	explains := func(load *Op) bool {
		if !load.isNotFound() || load.Return.Seq > r.Return.Seq {
			return false
		}
		return !r.hasGuarantees() || c.find(func(w *Op) bool {
			return c.precedes(w, r) && ((w.affects("") && c.orderedBefore(load, w)) || c.outlivesLag(load, w, r))
		}) == nil
	}
	if c.find(explains) == nil {
		c.violate("not loaded", "%v", r)
	}
}

// failedInOutage reports whether op returned the error of a load that an outage
// explains. A failure can outlast its outage by a hung load and a backoff.
func (c *checker) failedInOutage(op *Op) bool {
	s := c.source()
	return errors.Is(op.Err, peercache.ErrLoad) && slices.ContainsFunc(c.result.outages, func(o outage) bool {
		return o.from <= op.Return.At && op.Call.At < c.recoveryTime(o)+s.ErrorBackoff
	})
}

// recoveryTime returns the time by which all loads that an outage affected have
// ended.
func (c *checker) recoveryTime(o outage) time.Duration {
	if o.hangs {
		return o.until + c.source().LoadTimeout + expirySlack
	}
	return o.until + c.result.Script.MaxLoadTime + expirySlack
}

// fallbackFor returns a write or load whose value, or a later value, the cluster
// must be able to serve for the whole duration of op. It returns nil if there is
// none.
func (c *checker) fallbackFor(op *Op) *Op {
	s := c.source()
	if s.StaleIfError == 0 || c.result.Script.MaxBytes > 0 {
		return nil
	}
	return c.find(func(p *Op) bool {
		switch {
		case p.Value == "" || p.Outcome != Done || p.domain() != op.domain() || p.Call.Losses != op.Return.Losses,
			p.Return.At+loadReplicationTime > op.Call.At,
			op.Return.At > c.earliestEndOfTTL(p)+s.StaleIfError,
			p.Kind == Load && !c.isReplicated(p),
			p.Kind != Load && (!p.writes() || p.Kind == Refresh):
			return false
		}
		return c.find(func(d *Op) bool {
			isDeletion := d.deletes() && d.Kind != Refresh
			// A value that a node without a loader has written leaves no fallback.
			removes := d.isNotFound() || (d.writes() && (isDeletion || !c.hasLoader(d)))
			// A load gets its version some time before the loader is called.
			earlier := c.orderedBefore(d, p) && d.Return.At+loadReplicationTime < p.Call.At
			return removes && d.Call.Seq < op.Return.Seq && !earlier
		}) == nil
	})
}

// defaultBackoff is the backoff of a key that has a value to serve, if
// Options.ErrorBackoff is zero.
const defaultBackoff = time.Second

// isReloadDue reports whether the load next may follow the previous load of a key
// that is never written, in the absence of faults.
func (c *checker) isReloadDue(previous, next *Op) bool {
	s := c.source()
	var gap time.Duration
	switch {
	case previous.Outcome == Unknown: // The load was canceled.
		return true
	case previous.Outcome == NoEffect:
		// A failed batch of background refreshes is split at once, to find its bad keys.
		isPart := next.Node == previous.Node && next.BatchSize < previous.BatchSize
		if isPart && next.Call.At <= previous.Return.At+time.Duration(previous.BatchSize)*c.result.Script.MaxLoadTime {
			return true
		}
		gap = s.ErrorBackoff
		if gap == 0 && c.fallbackFor(previous) != nil && c.fallbackFor(next) != nil {
			gap = defaultBackoff
		}
		// A failover may end the backoff. The previous primary may also have
		// scheduled a retry for the end of its own backoff.
		if previous.Call.Unsettled || c.disturbedBetween(previous.Call.At-defaultBackoff, next.Call.At) {
			return true
		}
	case previous.isNotFound():
		gap = s.shortest(s.NegativeTTL)
	case s.RefreshAfter > 0:
		gap = s.shortest(s.RefreshAfter) * 9 / 10
	case s.TTL > 0:
		gap = s.shortest(s.TTL)
	default:
		return false
	}
	if c.result.Script.skewsClocks() {
		gap -= expirySlack
	}
	// Allow for clock drift, and for the rounding of expiry times.
	return next.Call.At >= previous.Return.At+gap*95/100
}

// checkRecovery checks that the stale read r is not the result of an outage that
// is long over. After an outage and its backoff, the first stale read of a value
// must cause the value to be replaced.
func (c *checker) checkRecovery(r *Op) {
	s := c.source()
	backoff := max(s.ErrorBackoff, defaultBackoff)
	earlier := c.find(func(e *Op) bool {
		return e.Stale && e.Value == r.Value && !e.Call.Unsettled && !e.Call.Slow &&
			e.Return.At+c.result.Script.MaxLoadTime+time.Second < r.Call.At &&
			!c.disturbedBetween(e.Call.At, r.Return.At) &&
			!slices.ContainsFunc(c.result.outages, func(o outage) bool {
				return o.from <= r.Return.At && e.Call.At < c.recoveryTime(o)+backoff
			})
	})
	if earlier != nil {
		c.violate("no recovery", "%v\nearlier stale read: %v", r, earlier)
	}
}

// maxBatchRetries is the number of retries within which a key must be reloaded
// although it is batched with badKey. A retry may try only one random key.
const maxBatchRetries = 8

// checkBatchRetries checks that badKey does not keep the other keys of its batch
// stale. A read of a stale value counts as a retry if the previous retry and its
// backoff are over, and the cluster and the rest of the source are healthy.
func (c *checker) checkBatchRetries() {
	s := c.source()
	if !s.Batched || s.StaleIfError == 0 || c.key[1] == badKey {
		return
	}
	pace := cmp.Or(s.ErrorBackoff, defaultBackoff) + c.result.Script.MaxLoadTime + loadReplicationTime
	writers := c.writers()
	retries := make(map[string]int)
	var next time.Duration
	for _, r := range c.ops {
		writer := writers[r.Value]
		mayLoad := r.reads() && !r.isFinalRead() && c.hasLoader(r)
		isRetryDue := writer != nil && r.Call.At >= max(next, writer.Return.At+s.TTL)
		if !mayLoad || !isRetryDue {
			continue
		}
		clusterHealthy := r.hasGuarantees() && !r.Call.Unsettled && !r.Call.Slow
		sourceDown := slices.ContainsFunc(c.result.outages, func(o outage) bool {
			return !o.partial && o.from <= r.Return.At && r.Call.At < c.recoveryTime(o)
		})
		if !clusterHealthy || sourceDown {
			continue
		}
		next = r.Return.At + pace
		retries[r.Value]++
		if retries[r.Value] > maxBatchRetries {
			c.violate("starved by a bad key", "%v\nwritten by %v", r, writer)
			return
		}
	}
}

// find returns the first call for the key that matches, or nil.
func (c *checker) find(match func(*Op) bool) *Op {
	if i := slices.IndexFunc(c.ops, match); i >= 0 {
		return c.ops[i]
	}
	return nil
}
