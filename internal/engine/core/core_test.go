package core

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/base/heapsize"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/state/near"
)

// detachedCore returns a core that can decode and measure values, but has no node. The
// tests that need a node are in the root package and in the folder test.
func detachedCore[V any](t *testing.T) *core {
	values, err := NewValueType[V](nil)
	require.NoError(t, err)
	c := &core{
		values: values,
		sizer:  heapsize.For(values.pointer.Elem(), values.mayShare),
		near: near.New(near.Config{
			Items:       values.items,
			Now:         func() time.Duration { return 0 },
			Raw:         values.isPlainBytes(),
			AddOverhead: func(int64) {},
		}),
	}
	c.near.SetMaxBytes(1 << 20)
	return c
}

// The application may keep using a value that its loader returned, so the near
// cache must neither measure nor retain that value.
func TestNearValueCopiesLoadedValue(t *testing.T) {
	type profile struct {
		Name string
		Memo map[int]int `peercache:"-"`
	}
	c := detachedCore[profile](t)
	loaded := profile{"Ada", make(map[int]int)}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { loaded.Memo[1] = 1 })
	var r read.Result
	var err error
	r.Entry.Value, r.Entry.CodecID, err = c.values.encode(&profile{Name: "Ada"}, codec.Limit{})
	require.NoError(t, err)
	v, size, ok := c.nearValue(1, c.near.Generation(1), &loaded, false, &r.Entry)
	require.True(t, ok)
	require.Equal(t, &profile{Name: "Ada"}, v)
	require.Equal(t, len(r.Entry.Value), size)
}

// A []byte value that aliases a reply is charged for the whole reply buffer.
func TestNearValueChargesReplyBuffer(t *testing.T) {
	c := detachedCore[[]byte](t)
	var r read.Result
	r.Entry.Value = make([]byte, minZeroCopyBytes, 4*minZeroCopyBytes)
	r.Entry.CodecID = c.values.codecID
	v := new([]byte)
	require.NoError(t, c.decode(&r.Entry, v, mayAlias))
	_, size, ok := c.nearValue(1, c.near.Generation(1), v, true, &r.Entry)
	require.True(t, ok)
	require.GreaterOrEqual(t, size, 4*minZeroCopyBytes)
}

// A caller stops waiting for another caller's copy of a large value when its context ends.
func TestWaitForLargeCopyEndsWithContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := detachedCore[[]byte](t)
		hash := c.near.Hash("k")
		c.copying.Store(hash, make(chan struct{}))

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.Zero(t, c.getLarge(ctx, hash, "k", new([]byte)))
		require.ErrorIs(t, ctx.Err(), context.DeadlineExceeded)
	})
}

// A load can outlive its cache. Its value must not reach the callers of a later cache that
// has the same name and another type.
func TestLoadedValueOfAnotherTypeIsDecoded(t *testing.T) {
	c := detachedCore[string](t)
	type name string
	r := read.Result{Found: true, Decoded: new(name("Ada"))}
	r.Entry.Value = []byte("Ada")
	r.Entry.CodecID = c.values.codecID
	v, usable := c.decodeResult(&r, new(string), mustCopy)
	require.True(t, usable)
	require.Equal(t, new("Ada"), v)
}
