package sim

import (
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// Time limits for the search for a linearization of one key's calls.
const (
	registerTimeout     = 5 * time.Second
	linearizableTimeout = time.Minute // for Linearizable caches; a timeout fails
)

// checkRegister checks that the calls for a key of an Available cache are
// consistent with a register. It skips the key unless all calls that may have
// modified it belong to one domain.
func (c *checker) checkRegister() {
	if c.evicts() {
		return
	}
	domain := 0
	writers := c.writers()
	var history, repeats []porcupine.Operation
	for _, op := range c.ops {
		isDirect := mayHaveQueriedDirectly(op, writers[op.Value]) || c.mayHaveMissedDirectly(op)
		if op.Kind == Load || op.isFinalRead() || isDirect {
			continue
		}
		if op.Call.Slow || op.Return.Slow {
			// Over a slow link, a write can be visible on only some owners for
			// seconds.
			return
		}
		if op.reads() {
			if op.Outcome != Done || op.Call.Weak || op.Return.Weak || op.domain() == 0 {
				continue
			}
		} else if !op.writes() {
			continue
		}
		if domain == 0 {
			domain = op.Call.Domain
		}
		if op.Call.Domain != domain {
			if op.reads() {
				continue
			}
			return
		}
		if c.evaluatedAfterLoss(op) {
			continue
		}
		end := op.Return.Seq
		if op.writes() && (op.Outcome == Unknown || op.domain() == 0) {
			end = math.MaxInt64
		}
		history = append(history, porcupine.Operation{
			ClientId: len(history),
			Input:    op,
			Call:     op.Call.Seq,
			Output:   op,
			Return:   end,
		})
		for range maxRepeats[op.Kind] {
			more := porcupine.Operation{Input: maybeWrite{op}, Call: op.Call.Seq, Return: op.Return.Seq}
			if op.Outcome == Unknown {
				more.Return = end
			}
			repeats = append(repeats, more)
		}
	}
	all := slices.Clone(history)
	history = slices.DeleteFunc(history, func(r porcupine.Operation) bool {
		return readOverlapsWrite(all, r) || c.readsLostAttempt(r)
	})
	if domain == 0 {
		return
	}
	for _, r := range repeats {
		r.ClientId = len(history)
		history = append(history, r)
	}
	if porcupine.CheckOperationsTimeout(register, history, registerTimeout) != porcupine.Illegal {
		return
	}
	kind := "not linearizable"
	relaxed := withDuplicateWrites(history)
	if porcupine.CheckOperationsTimeout(register, relaxed, registerTimeout) != porcupine.Illegal {
		kind = "written twice"
	}
	c.violate(kind, "%d calls in domain %d", len(history), domain)
}

// maxRepeats holds the number of additional times that a call may take effect,
// and so remove values that were written while it ran. Clear and Refresh may
// retry on another owner. DeleteTag has two rounds, which reach the owners at
// different times.
var maxRepeats = map[Kind]int{Clear: 1, Refresh: 1, DeleteTag: 2}

// evaluatedAfterLoss reports whether op is a successful conditional write
// during which data was lost, and whose condition may have been evaluated after
// the loss.
func (c *checker) evaluatedAfterLoss(op *Op) bool {
	if !op.conditional() || op.Outcome != Done || op.Return.Losses == op.Call.Losses {
		return false
	}
	return op.Old == "" || slices.ContainsFunc(c.ops, func(writer *Op) bool {
		return (writer.Kind == Load || writer.writes()) && writer.Value == op.Old &&
			// A write with an unknown outcome may have been applied after the
			// loss.
			(writer.Return.Losses == op.Return.Losses || writer.Outcome == Unknown)
	})
}

// readOverlapsWrite reports whether r is a read that overlaps a write of a
// different value. While a write is in flight, only some owners have applied
// it, and each owner serves reads from its local store. So r may return the old
// value even though an earlier read returned the new one.
func readOverlapsWrite(history []porcupine.Operation, r porcupine.Operation) bool {
	read := r.Input.(*Op)
	return read.reads() && slices.ContainsFunc(history, func(w porcupine.Operation) bool {
		write := w.Input.(*Op)
		return write.writes() && w.Call < r.Return &&
			r.Call < inFlightUntil(history, write) &&
			// Unlike other writes, a DeleteTag may reach a replica before the primary.
			(write.Value != read.Value || write.Kind == DeleteTag)
	})
}

// readsLostAttempt reports whether r reads the value of an in-flight write, and
// an owner of the key is killed before that write returns. The killed owner may
// have held the only copy, in which case the write takes effect again when it
// is retried.
func (c *checker) readsLostAttempt(r porcupine.Operation) bool {
	read := r.Input.(*Op)
	return read.reads() && slices.ContainsFunc(c.ops, func(w *Op) bool {
		return w.writes() && w.Value == read.Value && w.Call.Seq < r.Return && r.Call < w.Return.Seq &&
			slices.ContainsFunc(c.result.killed[c.key], func(at time.Duration) bool {
				return read.Call.At <= at && at <= w.Return.At
			})
	})
}

// inFlightUntil returns the sequence number by which the given write has
// certainly stopped propagating to the owners. A write with an unknown outcome
// may remain in flight until a later write has been acknowledged.
func inFlightUntil(history []porcupine.Operation, write *Op) int64 {
	if write.Outcome != Unknown {
		return write.Return.Seq
	}
	until := int64(math.MaxInt64)
	for _, o := range history {
		if next := o.Input.(*Op); next.writes() && next.Kind != DeleteTag && next.Outcome == Done &&
			next.Call.Seq > write.Return.Seq {
			until = min(until, next.Return.Seq)
		}
	}
	return until
}

// A maybeWrite is an optional occurrence of a write. The model may either apply
// it or skip it.
type maybeWrite struct{ op *Op }

// withDuplicateWrites returns a copy of history in which each unconditional
// write may take effect a second time before it returns. It is used only to
// distinguish duplicated writes from other violations.
func withDuplicateWrites(history []porcupine.Operation) []porcupine.Operation {
	more := slices.Clone(history)
	for _, o := range history {
		if op, ok := o.Input.(*Op); ok && !op.conditional() && op.writes() {
			o.Input = maybeWrite{op}
			o.ClientId = len(more)
			more = append(more, o)
		}
	}
	return more
}

// register models a key as clients observe it. The state is the key's value, or
// "" if the key is absent. A loaded value may disappear or be replaced by
// another loaded value at any time.
var register = modelOf(nextStates)

// modelOf returns a nondeterministic porcupine model with the given step
// function. The initial state is the zero value of S.
func modelOf[S comparable](step func(state S, input any) []any) porcupine.Model {
	return (&porcupine.NondeterministicModel{
		Init:  func() []any { return []any{*new(S)} },
		Step:  func(state, input, _ any) []any { return step(state.(S), input) },
		Equal: func(a, b any) bool { return a == b },
	}).ToModel()
}

// nextStates returns the values that a register may hold after a call, given
// the register's current value. The call is passed as input. nextStates returns
// nil if the call is not legal in this state.
func nextStates(current string, input any) []any {
	if r, ok := input.(maybeWrite); ok {
		if r.op.conditional() && r.op.Old != current {
			return []any{current}
		}
		return []any{current, r.op.applyTo(current)}
	}
	op := input.(*Op)
	if op.Outcome == NoEffect { // a conditional write whose condition was false
		if op.Old == current {
			return nil
		}
		return []any{current}
	}
	unwritten := current == "" || isLoad(current)
	matches := func(value string) bool { return value == current || (unwritten && (value == "" || isLoad(value))) }
	switch {
	case op.reads() && matches(op.Value):
		return []any{op.Value}
	case op.reads():
		return nil
	case op.conditional() && op.Outcome == Unknown && !matches(op.Old):
		return []any{current} // The condition is false, so the write is not applied.
	case op.conditional() && !matches(op.Old):
		return nil
	default:
		return []any{op.applyTo(current)}
	}
}

// applyTo returns the value of a register after the write op has taken effect.
func (op *Op) applyTo(current string) string {
	switch {
	case !op.affects(current):
		return current
	case op.Kind == Refresh && op.Value != "" && !isLoad(op.Value):
		return current // A concurrent write has won.
	case op.deletes():
		return ""
	default:
		return op.Value
	}
}

func isLoad(value string) bool { return strings.HasPrefix(value, "L") }
