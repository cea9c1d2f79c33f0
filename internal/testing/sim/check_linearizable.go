package sim

import (
	"errors"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/peercache/peercache"
)

// checkLinearizable checks that the calls for a key of a Linearizable cache are
// consistent with a register, regardless of faults.
//
// A write with an unknown outcome may take effect at any time after its call,
// or never. Many such writes make the search intractable, so the first passes
// restrict how late they may take effect. This is sound because a linearization
// found under a restriction is also valid without it.
func (c *checker) checkLinearizable() {
	c.checkLinearizableReads()
	if c.result.groups.violated {
		return // The run has already failed, and the search could take minutes.
	}
	model := c.expiringRegister()
	var result porcupine.CheckResult
	for _, reads := range []int{0, 3, math.MaxInt} {
		history := c.linearizableHistory(reads)
		result = porcupine.CheckOperationsTimeout(model, history, linearizableTimeout)
		if result == porcupine.Ok {
			return
		}
	}
	if result == porcupine.Illegal {
		c.violate("not linearizable", "%d calls", len(c.ops))
	} else {
		c.violate("linearizability check timed out", "%d calls, timeout %v", len(c.ops), linearizableTimeout)
	}
}

// linearizableHistory converts the key's calls to porcupine operations.
//
// The argument reads restricts writes that have an unknown outcome and whose
// value was never observed. Such a write must take effect before that many
// later reads have succeeded, or not at all. Pass math.MaxInt to remove the
// restriction.
func (c *checker) linearizableHistory(reads int) (history []porcupine.Operation) {
	for _, op := range c.ops {
		o := porcupine.Operation{
			ClientId: len(history),
			Input:    op,
			Call:     op.Call.Seq,
			Output:   op,
			Return:   op.Return.Seq,
		}
		switch {
		case op.Outcome == NoEffect && op.reads(), errors.Is(op.Err, peercache.ErrFull):
			continue
		case op.Outcome != Unknown:
		case c.wasObserved(op) || reads == math.MaxInt:
			o.Return = math.MaxInt64
		case reads > 0 && c.likelyRejected(op):
			o.Input = maybeWrite{op}
		default:
			o.Input = maybeWrite{op}
			o.Return = c.afterReads(op.Return.Seq, reads)
		}
		history = append(history, o)
	}
	return history
}

// wasObserved reports whether any call observed the value stored by write.
func (c *checker) wasObserved(write *Op) bool {
	return write.Value != "" && slices.ContainsFunc(c.ops, func(op *Op) bool {
		return op.Old == write.Value || (op.reads() && op.Value == write.Value)
	})
}

// afterReads returns the earliest point in the history by which the given
// number of reads had succeeded, one after another without overlap. Only reads
// that started after the given sequence number count. The result is a sequence
// number, or math.MaxInt64 if there were fewer reads.
func (c *checker) afterReads(from int64, reads int) int64 {
	for range reads {
		next := int64(math.MaxInt64)
		for _, op := range c.ops {
			if op.reads() && op.Outcome == Done && op.Call.Seq > from {
				next = min(next, op.Return.Seq)
			}
		}
		from = next
	}
	return from
}

// likelyRejected reports whether a write failed with ErrUnavailable within one
// round trip, which suggests that it was rejected without being applied.
func (c *checker) likelyRejected(op *Op) bool {
	s := c.result.Script
	return errors.Is(op.Err, peercache.ErrUnavailable) && op.Return.At-op.Call.At < 2*s.Delay+time.Microsecond
}

// expiringRegister returns a model of a register whose value may expire once
// its TTL has elapsed on the fastest clock. The value may also be lost in a
// permitted data loss. An expired or lost value never reappears.
func (c *checker) expiringRegister() porcupine.Model {
	expires := make(map[string]time.Duration) // earliest expiry time of each value
	for _, op := range c.ops {
		if op.TTL > 0 {
			expires[op.Value] = op.Call.At + op.TTL*96/100 - time.Millisecond
		}
	}
	type state struct {
		held string
		now  time.Duration // latest expiry so far; a lower bound on the current time
	}
	writers := c.writers()
	return modelOf(func(s state, input any) (next []any) {
		candidates := []state{s}
		if at, hasTTL := expires[s.held]; hasTTL {
			candidates = append(candidates, state{"", max(s.now, at)})
		}
		if op, ok := input.(*Op); ok && c.result.groups.mayBeLost(writers[s.held], op) {
			candidates = append(candidates, state{"", s.now})
		}
		for _, before := range candidates {
			if op, definite := input.(*Op); definite && op.Outcome != Unknown && op.Return.At < before.now {
				continue
			}
			for _, held := range nextStates(before.held, input) {
				next = append(next, state{held.(string), before.now})
			}
		}
		return next
	})
}

// checkLinearizableReads checks the properties that the register model does not
// enforce: values must expire, and a read that
// starts after a write has returned must not see the replaced value.
func (c *checker) checkLinearizableReads() {
	writers := c.writers()
	for _, r := range c.ops {
		switch writer := writers[r.Value]; {
		case !r.reads() || r.Outcome != Done:
		case r.Value == "":
		case writer == nil:
			c.violate("unknown value", "%v", r)
		case slices.ContainsFunc(c.ops, func(w *Op) bool {
			return w.Return.Seq < r.Call.Seq && w.replaces(writer)
		}):
			c.violate("stale value", "%v\nwritten by %v", r, writer)
		default:
			c.checkExpiry(r, writer)
		}
	}
}

// replaces reports whether op is an acknowledged write that supersedes the
// given earlier call. A write is superseded if it was
// acknowledged before op started.
func (op *Op) replaces(earlier *Op) bool {
	if !op.writes() || op.Outcome != Done {
		return false
	}
	return earlier.Outcome == Done && earlier.Return.Seq < op.Call.Seq
}
