package sim

import (
	"errors"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/peercache/peercache"
)

// checkAgreed checks the calls of a key of a linearizable cache against a register, whatever happened meanwhile.
//
// A write of unknown outcome may take effect at any time after its call, or never. With many of them the search takes for
// ever, so it first allows them less time: an order that it finds then is an order all the same.
func (c *checker) checkAgreed() {
	c.checkAgreedReads()
	if c.key[0] == cacheTight {
		return // one owner may have evicted what another one shows
	}
	model := c.expiring()
	var result porcupine.CheckResult
	for _, reads := range []int{0, 3, math.MaxInt} {
		if result = porcupine.CheckOperationsTimeout(model, c.agreedHistory(reads), agreedTime); result == porcupine.Ok {
			return
		}
	}
	if result == porcupine.Illegal {
		c.violate("not linearizable", "%d calls", len(c.ops))
	} else {
		c.violate("no order found", "%d calls, within %v", len(c.ops), agreedTime)
	}
}

// agreedHistory returns the calls of a key for porcupine. reads limits a write of unknown outcome whose value was never
// seen: it takes effect before that many later reads have succeeded, or not at all.
func (c *checker) agreedHistory(reads int) (history []porcupine.Operation) {
	for _, op := range c.ops {
		o := porcupine.Operation{ClientId: len(history), Input: op, Call: op.Call.Seq, Output: op, Return: op.Return.Seq}
		switch {
		case op.Kind == Load, op.Outcome == Nothing && op.reads(), errors.Is(op.Err, peercache.ErrFull):
			continue
		case op.Outcome != Unknown:
		case c.seen(op) || reads == math.MaxInt:
			o.Return = math.MaxInt64
		case reads > 0 && c.refused(op):
			o.Input = perhaps{op}
		default:
			o.Input, o.Return = perhaps{op}, c.afterReads(op.Return.Seq, reads)
		}
		history = append(history, o)
	}
	return history
}

// seen reports whether a call has seen the value of a write.
func (c *checker) seen(write *Op) bool {
	return write.Value != "" && slices.ContainsFunc(c.ops, func(op *Op) bool {
		return op.Old == write.Value || op.reads() && op.Value == write.Value
	})
}

// afterReads returns when so many reads had succeeded, one after the other, from a moment on.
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

// refused reports whether a write failed in no more time than one question takes: most likely it was refused.
func (c *checker) refused(op *Op) bool {
	s := c.result.Script
	return errors.Is(op.Err, peercache.ErrUnavailable) && op.Return.At-op.Call.At < 2*s.Delay+time.Microsecond
}

// expiring is a register whose value may expire, for good, once its time to live is over on the fastest clock.
func (c *checker) expiring() porcupine.Model {
	expires := make(map[string]time.Duration) // by value, at the earliest
	for _, op := range c.ops {
		if op.TTL > 0 {
			expires[op.Value] = op.Call.At + op.TTL*96/100 - time.Millisecond
		}
	}
	type state struct {
		held string
		now  time.Duration // at the earliest, by what has expired
	}
	return modelOf(func(s state, input any) (next []any) {
		befores := []state{s}
		if at, mortal := expires[s.held]; mortal {
			befores = append(befores, state{"", max(s.now, at)})
		}
		for _, before := range befores {
			if op, sure := input.(*Op); sure && op.Outcome != Unknown && op.Return.At < before.now {
				continue
			}
			for _, held := range after(before.held, input) {
				next = append(next, state{held.(string), before.now})
			}
		}
		return next
	})
}

// checkAgreedReads checks what the register leaves open: values do expire, keys are loaded, and no read that begins
// after a write has returned sees what that has replaced.
func (c *checker) checkAgreedReads() {
	writers := c.writers()
	for _, r := range c.ops {
		switch made := writers[r.Value]; {
		case !r.reads() || r.Outcome != Done:
		case r.Value == "":
			if r.Kind == Get && hasLoader(c.key[0]) {
				c.violate("not loaded", "%v", r)
			}
		case made == nil:
			c.violate("unknown value", "%v", r)
		case slices.ContainsFunc(c.ops, func(w *Op) bool { return w.Return.Seq < r.Call.Seq && w.replaces(made) }):
			c.violate("older value", "%v\nmade by %v", r, made)
		default:
			c.checkExpiry(r, made)
		}
	}
}

// replaces reports whether a call is an acknowledged write that began after a load had begun, or after a write had succeeded.
func (op *Op) replaces(made *Op) bool {
	if !op.writes() || op.Outcome != Done {
		return false
	}
	if made.Kind == Load {
		return made.Call.Seq < op.Call.Seq
	}
	return made.Outcome == Done && made.Return.Seq < op.Call.Seq
}
