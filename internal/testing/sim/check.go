package sim

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

// Check verifies the recorded history and returns all violations, including
// those found during the run, sorted by kind. It may be called outside the
// synctest bubble.
func (r *Result) Check() []Violation {
	violations := slices.Clone(r.Violations)
	checkers := make(map[[2]string]*checker)
	for k, ops := range r.History.byKey() {
		slices.SortFunc(ops, func(a, b *Op) int { return cmp.Compare(a.Call.Seq, b.Call.Seq) })
		checkers[k] = &checker{result: r, key: k, ops: ops}
	}
	for k, c := range checkers {
		c.input = checkers[[2]string{k[0], inputKey(k[1])}]
	}
	for _, c := range checkers {
		c.check()
		violations = append(violations, c.violations...)
	}
	slices.SortStableFunc(violations, func(a, b Violation) int { return strings.Compare(a.Kind, b.Kind) })
	return violations
}

// Report formats violations together with the script and the trace. It includes
// the calls for the first affected key, or for every reported key if allKeys is
// true. A derived key is reported together with its inputs.
func (r *Result) Report(violations []Violation, allKeys bool) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%v\n", r.Script)
	printed := make(map[[2]string]bool)
	lines := slices.Clone(r.Trace)
	keys := r.History.byKey()
	for i, v := range violations {
		if i == 8 {
			fmt.Fprintf(&b, "... and %d more\n", len(violations)-i)
			break
		}
		fmt.Fprintf(&b, "* %s", v.Kind)
		if v.Key[1] != "" {
			fmt.Fprintf(&b, " (%s/%s)", v.Key[0], v.Key[1])
		}
		fmt.Fprintf(&b, ": %s\n", v.Text)
		if !allKeys && len(printed) > 0 {
			continue
		}
		for k := v.Key; k[1] != "" && !printed[k]; k[1] = inputKey(k[1]) {
			printed[k] = true
			for _, op := range keys[k] {
				lines = append(lines, op.String())
			}
		}
	}
	slices.SortStableFunc(lines, func(a, b string) int { return strings.Compare(a[:5], b[:5]) })
	for _, line := range lines {
		b.WriteString(line)
		b.WriteByte('\n')
	}
	return b.String()
}

// A checker verifies the history of one key.
type checker struct {
	result     *Result
	key        [2]string
	ops        []*Op
	input      *checker // checker of the key from which this key is derived, or nil
	violations []Violation
}

func (c *checker) violate(kind, format string, args ...any) {
	c.violations = append(c.violations, Violation{Kind: kind, Key: c.key, Text: fmt.Sprintf(format, args...)})
}

// evicts reports whether the key's entry may disappear through eviction or
// expiry.
func (c *checker) evicts() bool {
	return c.result.Script.MaxBytes > 0 || c.result.Script.expires(c.key[0])
}

// expirySlack is how long a value may outlive its TTL because of clock skew, in
// nanoseconds.
const expirySlack = 500e6

func (c *checker) check() {
	if c.key[0] == cacheCounters {
		c.checkCounter()
		return
	}
	c.checkDerived()
	if isLinearizable(c.key[0]) {
		c.checkLinearizable()
		return
	}
	writers := c.writers()
	for _, op := range c.ops {
		if limit := c.maxCallDuration(); op.Client >= 0 && limit > 0 && op.Return.At-op.Call.At > limit {
			c.violate("slow call", "%v", op)
		}
		if c.hasLoader(op) && (op.Kind == Get || op.Kind == GetMany) && op.Outcome == Done && op.Value == "" {
			c.checkNotFound(op)
		}
		switch {
		case op.conditional() && op.Outcome == Done:
			// A successful conditional write also acts as a read of the
			// previous value.
			c.checkRead(&Op{
				Client: op.Client, Node: op.Node, Kind: op.Kind,
				Cache: op.Cache, Key: op.Key, Value: op.Old,
				Call: op.Call, Return: op.Return,
			}, writers)
		case (op.reads() || op.Kind == Refresh) && op.Outcome == Done:
			c.checkRead(op, writers)
		case op.domain() == 0 || op.Call.Weak || op.Return.Weak || op.Call.Slow || op.Call.Rediscovering:
		case c.failedInOutage(op):
			if p := c.fallbackFor(op); p != nil && op.reads() {
				c.violate("no fallback", "%v\nvalue to serve: %v", op, p)
			}
		case op.reads():
			c.violate("read failed", "%v", op)
		case c.result.Script.WriteTimeout > 0: // the deadline may be too short for a write
		case op.Outcome == Unknown && slices.Contains([]Kind{Set, SetMany, Delete, DeleteTag}, op.Kind):
			c.violate("write failed", "%v", op)
		}
	}
	c.checkLoads()
	c.checkBatchRetries()
	c.checkRegister()
}

// writers returns the key's writes and loads, indexed by the value they
// produced.
func (c *checker) writers() map[string]*Op {
	writers := make(map[string]*Op)
	for _, op := range c.ops {
		if !op.reads() && op.Kind != Refresh && op.Value != "" {
			writers[op.Value] = op
		}
	}
	return writers
}

// checkExpiry checks that read r does not return a value whose TTL has elapsed.
// writer is the write or load that produced the value.
func (c *checker) checkExpiry(r, writer *Op) {
	if writer.TTL > 0 && writer.Outcome == Done && r.Call.At > writer.Return.At+writer.TTL+expirySlack {
		c.violate("expired value", "%v\nwritten with TTL %v by %v", r, writer.TTL, writer)
	}
}

// maxCallDuration returns how long a call without a deadline may take, or 0 if
// the script's calls have deadlines and their duration is not checked.
func (c *checker) maxCallDuration() time.Duration {
	s := c.result.Script
	if !s.NoDeadline {
		return 0
	}
	return s.timeout() + time.Second + s.MaxLoadTime
}

// inAncestorDomain reports whether call a ran in the same domain as call b or
// in an ancestor of that domain.
func (c *checker) inAncestorDomain(a, b *Op) bool {
	return a.domain() != 0 && c.result.ancestors[b.domain()][a.domain()]
}

// orderedBefore reports whether write b is guaranteed to have a higher version
// than call a. If call a is a write, it must have been acknowledged before b
// started. If it is a load, it must have started before b.
func (c *checker) orderedBefore(a, b *Op) bool {
	if a.Kind == Load {
		return a.Call.Seq < b.Call.Seq && (c.inAncestorDomain(a, b) || c.linkedByAnyRestore(a, b))
	}
	return a.Outcome == Done && a.Return.Seq < b.Call.Seq &&
		(c.inAncestorDomain(a, b) || c.linkedByAnyRestore(a, b))
}

// writes reports whether op may have modified the key.
func (op *Op) writes() bool { return !op.reads() && op.Kind != Load && op.Outcome != NoEffect }

// deletes reports whether op may remove a value without writing another. That
// includes Refresh, whose load is recorded separately.
func (op *Op) deletes() bool {
	return op.Kind == Delete || op.Kind == Clear || op.Kind == DeleteTag || op.Kind == Refresh
}

// affects reports whether the write op removes or replaces the given value. Only
// DeleteTag spares any values.
func (op *Op) affects(value string) bool {
	return op.Kind != DeleteTag || strings.ContainsAny(tagsOf(value), op.Tags)
}

// hasGuarantees reports whether the read op must see earlier writes.
func (op *Op) hasGuarantees() bool {
	return (op.domain() != 0 || op.resumeDomain() != 0) && !op.Call.Weak && !op.Return.Weak
}

// precedes reports whether w is an acknowledged write that read r must not miss.
func (c *checker) precedes(w, r *Op) bool {
	acknowledgedBefore := w.writes() && w.Outcome == Done && w.Return.Seq < r.Call.Seq
	if !acknowledgedBefore {
		return false
	}
	resumesDomain := w.domain() != 0 && w.domain() == r.resumeDomain()
	return c.inAncestorDomain(w, r) || c.restoredBefore(w, r) || resumesDomain
}

// isFinalRead reports whether op is one of the reads made at the end of the
// run, after all faults have healed.
func (op *Op) isFinalRead() bool { return op.Client == -2 }

func (c *checker) checkRead(r *Op, writers map[string]*Op) {
	var writer *Op
	if r.Value != "" {
		writer = writers[r.Value]
		if writer == nil {
			if !strings.HasPrefix(r.Value, "L") {
				c.violate("unknown value", "%v", r)
			}
			return // The load that produced the value has not returned.
		}
		if writer.Outcome == NoEffect && writer.Kind != Load {
			c.violate("value of a failed write", "%v\nwritten by %v", r, writer)
			return
		}
		c.checkExpiry(r, writer)
		c.checkAge(r, writer)
		c.checkRelease(r, writer)
	}
	if !r.hasGuarantees() {
		return
	}
	if r.Stale {
		c.checkRecovery(r)
	}
	if writer != nil {
		if load := c.notFoundSince(writer, r); load != nil {
			c.violate("value after not found", "%v\nwritten by %v\nsuperseded by %v", r, writer, load)
		}
		if r.Kind == Refresh && c.orderedBefore(writer, r) {
			c.violate("not refreshed", "%v\nwritten by %v", r, writer)
		}
	}
	for _, w := range c.ops {
		if w == writer || !c.precedes(w, r) {
			continue
		}
		if writer != nil && c.outlivesLag(writer, w, r) {
			c.violate("lagging value", "%v\nwritten by %v\nsuperseded by %v", r, writer, w)
			return
		}
		if writer != nil && w.affects(writer.Value) && c.orderedBefore(writer, w) {
			c.violate("stale value", "%v\nwritten by %v\nsuperseded by %v", r, writer, w)
			return
		}
		// If r returned a loaded value, w counts as lost only if w was made in
		// r's domain or an ancestor of it. Otherwise data may have been lost
		// since w, and the loaded value may rightly be the newest surviving
		// entry.
		loaded := writer != nil && writer.Kind == Load && c.inAncestorDomain(w, r) && !mayHaveQueriedDirectly(r, writer)
		missed := writer == nil && !c.mayHaveMissedDirectly(r)
		if r.domain() != 0 && !w.deletes() && (missed || loaded) && c.mustBeVisible(w, r) {
			c.violate("lost write", "%v\nacknowledged write: %v", r, w)
			return
		}
	}
}

// mustBeVisible reports whether read r is required to see write w or a later
// write.
func (c *checker) mustBeVisible(w, r *Op) bool {
	if c.evicts() {
		return false
	}
	lossBetween := w.Return.Losses != r.Return.Losses || w.Call.Losses != r.Call.Losses
	if restored := c.restoredBefore(w, r); !restored && lossBetween {
		return false
	} else if !restored && w.domain() != r.domain() && !r.isFinalRead() {
		return false // The key's owners may be on the other side of a partition.
	}
	for _, d := range c.ops {
		if d.writes() && d.deletes() && d.Call.Seq < r.Return.Seq && !c.orderedBefore(d, w) && c.mayRemove(d, w, r) {
			return false
		}
	}
	return true
}

// mayRemove reports whether d affects the value of write w, or of another write
// that may have replaced that value before read r.
func (c *checker) mayRemove(d, w, r *Op) bool {
	return c.find(func(o *Op) bool {
		return o.writes() && d.affects(o.Value) && o.Call.Seq < r.Return.Seq && !c.orderedBefore(o, w)
	}) != nil
}

// loadReplicationTime is a generous bound on the time to replicate a loaded
// value, in nanoseconds.
const loadReplicationTime = 300e6

// checkLoads checks that a key that is never written is loaded only once per
// domain and TTL, refresh period or backoff, unless a fault occurred during the
// load or shortly after it. Direct queries do not count.
func (c *checker) checkLoads() {
	if c.key[0] != cacheLoads || c.result.Script.MaxBytes > 0 {
		return
	}
	var before *Op
	for _, op := range c.ops {
		if op.Kind != Load || op.MayBeDirect {
			continue
		}
		if before != nil && !c.isReloadDue(before, op) && !c.faultExcusesReload(before, op) {
			c.violate("duplicate load", "%v\nprevious load: %v", op, before)
		}
		before = op
	}
}

// faultExcusesReload reports whether a fault may have caused the load op,
// although the result of the load before was still valid.
func (c *checker) faultExcusesReload(before, op *Op) bool {
	sameDomain := op.Call.Domain != 0 && op.Call.Domain == before.Call.Domain
	lostData := op.Call.Losses != before.Call.Losses
	return !sameDomain || lostData || op.Call.Weak || op.Call.Slow ||
		!c.undisturbed(before) || c.requestedDuringFault(op) || c.cutBefore(op)
}

// requestedDuringFault reports whether the given load may have been requested
// by a call that began during a fault, namely a cut link or a paused node. The
// call must have been in flight when the load started. Such a call fails over to the
// next owner, which can trigger a second load even after the fault has ended. Likewise,
// a caller that waits across a membership change may get its claim from the previous
// primary.
func (c *checker) requestedDuringFault(load *Op) bool {
	if load.Requested != nil && c.disturbedBetween(load.Requested.At, load.Call.At) {
		return true
	}
	for _, op := range c.ops {
		if op.Kind != Load && (op.Call.Weak || op.Call.AnyPaused) &&
			op.Call.Seq < load.Call.Seq && op.Return.Seq > load.Call.Seq {
			return true
		}
	}
	return false
}

// cutBefore reports whether a link was cut or healed shortly before the given
// load started. That can explain a duplicate load, because a member that cannot
// reach any owner loads the key locally until it finds a relay.
func (c *checker) cutBefore(load *Op) bool {
	since := load.Call.At - c.result.Script.timeout() - time.Second
	return slices.ContainsFunc(c.result.cut, func(at time.Duration) bool {
		return since <= at && at <= load.Call.At
	})
}

// undisturbed reports whether the cluster had no faults or membership changes
// from the start of the given load until its value was replicated. A delegated
// load starts on the primary, one network delay before the loader is called, and
// its result is lost if the primary dies in between.
func (c *checker) undisturbed(load *Op) bool {
	start := load.Call.At - c.result.Script.Delay - c.result.Script.Jitter
	return load.domain() != 0 && !c.disturbedBetween(start, load.Return.At+loadReplicationTime)
}

// disturbedBetween reports whether a fault or a membership change began or ended
// in the given period.
func (c *checker) disturbedBetween(from, until time.Duration) bool {
	return slices.ContainsFunc(c.result.disturbed, func(at time.Duration) bool { return from <= at && at <= until })
}
