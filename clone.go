package peercache

import (
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
)

// cloneValue returns a copy of v made by Options.Clone, or v itself if Clone is
// nil.
func (c *Cache[V]) cloneValue(v V) (V, error) {
	if c.opts.Clone == nil {
		return v, nil
	}
	return callRecovering(c.ns.Name, "Clone", func() (V, error) { return c.opts.Clone(v), nil })
}

// cloneWithSource is like cloneValue, but also returns the value's source, or
// SourceNone if Clone panics.
func (c *Cache[V]) cloneWithSource(from Source, shared V) (V, Source, error) {
	v, err := c.cloneValue(shared)
	if err != nil {
		from = SourceNone
	}
	return v, from, err
}

// callRecovering calls the user-supplied function f and converts a panic into
// an error. The cache and name arguments identify f in the error message.
func callRecovering[V any](cache, name string, f func() (V, error)) (v V, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = protocol.Errorf("cache %q: %s: %w", cache, name, task.NewPanicError(p))
		}
	}()
	return f()
}
