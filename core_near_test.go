package peercache

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/engine/read"
)

// The application may keep using a value that its loader returned, so the near
// cache must neither measure nor retain that value.
func TestNearValueCopiesLoadedValue(t *testing.T) {
	type profile struct {
		Name string
		Memo map[int]int `peercache:"-"`
	}
	node, err := Start(t.Context(), Config{})
	require.NoError(t, err)
	defer node.Close()
	cache, err := New(node, "c", Options[profile]{})
	require.NoError(t, err)
	c := coreOf(cache)

	loaded := profile{"Ada", make(map[int]int)}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { loaded.Memo[1] = 1 })
	r := read.Result{Decoded: &loaded}
	r.Entry.Value, r.Entry.CodecID, err = c.values.encode(&profile{Name: "Ada"}, codec.Limit{})
	require.NoError(t, err)
	v, size, ok := c.nearValue(1, c.near.Generation(1), &loaded, &r)
	require.True(t, ok)
	require.Equal(t, &profile{Name: "Ada"}, v)
	require.Equal(t, len(r.Entry.Value), size)
}

// A []byte value that aliases a reply is charged for the whole reply buffer.
func TestNearValueChargesReplyBuffer(t *testing.T) {
	node, err := Start(t.Context(), Config{})
	require.NoError(t, err)
	defer node.Close()
	cache, err := New(node, "c", Options[[]byte]{})
	require.NoError(t, err)
	c := coreOf(cache)

	var r read.Result
	r.Entry.Value, r.Entry.CodecID = make([]byte, minZeroCopyBytes, 4*minZeroCopyBytes), c.values.codecID
	v := new([]byte)
	require.NoError(t, c.decode(&r.Entry, v, mayAlias))
	_, size, ok := c.nearValue(1, c.near.Generation(1), v, &r)
	require.True(t, ok)
	require.GreaterOrEqual(t, size, 4*minZeroCopyBytes)
}

// A caller stops waiting for another caller's copy of a large value when its context ends.
func TestWaitForLargeCopyEndsWithContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node, err := Start(t.Context(), Config{})
		require.NoError(t, err)
		defer node.Close()
		cache, err := New(node, "c", Options[[]byte]{})
		require.NoError(t, err)
		limitNear(cache, 1<<20)
		require.NoError(t, cache.Set(t.Context(), "k", make([]byte, 1<<20)))
		c := coreOf(cache)
		c.copying.Store(c.near.Hash("k"), make(chan struct{}))

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = cache.Get(ctx, "k")
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}
