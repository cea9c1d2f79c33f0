package peercache

import (
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
)

// handOut returns what a caller gets of a shared value.
func (c *Cache[V]) handOut(v V) (V, error) {
	if c.opts.Clone == nil {
		return v, nil
	}
	return guarded(c, "Clone", func() (V, error) { return c.opts.Clone(v), nil })
}

// handOutFrom is handOut for a call that tells where the value came from.
func (c *Cache[V]) handOutFrom(from Source, shared V) (V, Source, error) {
	v, err := c.handOut(shared)
	if err != nil {
		from = SourceNone
	}
	return v, from, err
}

// guarded calls a function of the program's; a panic of it is an error.
func guarded[V any](c *Cache[V], what string, f func() (V, error)) (v V, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = protocol.Errorf("cache %q: %s: %w", c.ns.Name, what, task.NewPanicError(p))
		}
	}()
	return f()
}
