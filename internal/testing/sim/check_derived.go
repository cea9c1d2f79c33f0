package sim

import "slices"

// This file checks values that a loader has built from other keys of its cache.

// checkDerived checks that no read returns a value whose input is outdated.
func (c *checker) checkDerived() {
	if c.input == nil {
		return
	}
	for _, load := range c.ops {
		if load.Kind != Load || load.Outcome != Done || load.isNotFound() {
			continue
		}
		if c.inputLoad(load) == nil {
			c.violate("unknown input", "%v", load)
			continue
		}
		writes := c.invalidations(load)
		for _, r := range c.ops {
			if !r.reads() || r.Value != load.Value {
				continue
			}
			if i := slices.IndexFunc(writes, func(w *Op) bool { return c.sees(r, w) }); i >= 0 {
				c.violate("stale input", "%v\nwritten by %v\nsuperseded by %v", r, load, writes[i])
				break
			}
			if w := c.missedByInput(load, r); w != nil {
				c.violate("lagging input", "%v\nwritten by %v\nsuperseded by %v", r, load, w)
				break
			}
		}
	}
}

// inputLoad returns the load whose value the given load has read, or nil.
func (c *checker) inputLoad(load *Op) *Op {
	value := inputOf(load.Value)
	if c.input == nil || value == "" {
		return nil
	}
	return c.input.find(func(op *Op) bool { return op.Kind == Load && op.Value == value })
}

// invalidations returns the acknowledged writes of the key after which the value
// of load must be gone. Such a write started after the load, or it follows an
// invalidation of the load's input, or is part of the same Clear or DeleteTag.
func (c *checker) invalidations(load *Op) (writes []*Op) {
	var ofInput []*Op
	if input := c.inputLoad(load); input != nil {
		ofInput = c.input.invalidations(input)
	}
	for _, w := range c.ops {
		if !w.writes() || w.Outcome != Done || !w.affects(load.Value) {
			continue
		}
		direct := c.orderedBefore(load, w)
		if direct || slices.ContainsFunc(ofInput, func(first *Op) bool {
			return c.reaches(first, load) && (first.Call.Seq == w.Call.Seq || (c.sees(w, first) && c.reaches(w, load)))
		}) {
			writes = append(writes, w)
		}
	}
	return writes
}

// missedByInput returns a write that a direct or indirect input of load has
// missed because the source lags, if read r starts too late to return that data.
// Otherwise it returns nil.
func (c *checker) missedByInput(load, r *Op) *Op {
	input := c.inputLoad(load)
	if c.source().Lag == 0 || input == nil {
		return nil
	}
	w := c.input.find(func(w *Op) bool { return c.sees(r, w) && c.input.outlivesLag(input, w, r) })
	if w == nil {
		w = c.input.missedByInput(input, r)
	}
	if w == nil || !c.reaches(w, load) {
		return nil
	}
	return w
}

// sees reports whether w is an acknowledged write that op must not miss.
func (c *checker) sees(op, w *Op) bool {
	return op.hasGuarantees() && c.precedes(w, op)
}

// reaches reports whether the guarantees of write w apply to the nested reads of
// a load.
func (c *checker) reaches(w, load *Op) bool {
	return load.hasGuarantees() && c.inAncestorDomain(w, load)
}
