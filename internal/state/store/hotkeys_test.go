package store

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
)

func TestHotKeysAreFoundAmongMany(t *testing.T) {
	ns := &Namespace{Keyspace: ring.Keyspace("users")}
	h := &ns.Hot
	ns.RecordRead("before", 1000)
	top, _ := h.Top(5, 0)
	require.Empty(t, top)
	r := rand.New(rand.NewPCG(1, 2))
	truth := make(map[string]int64)
	for range 200_000 {
		key := r.Uint64N(100_000) // cold keys, read about twice each
		if r.IntN(2) == 0 {
			key = r.Uint64N(10) // ten keys get half of all reads
		}
		truth[fmt.Sprint(key)] += 64
		ns.RecordRead(fmt.Sprint(key), 64)
	}
	top, counted := h.Top(10, time.Second)
	require.Equal(t, time.Second, counted)
	require.Len(t, top, 10)
	for _, k := range top {
		require.Len(t, k.Name, 1)
		require.Equal(t, ring.Hash(ns.Keyspace, k.Name), k.Hash)
		require.LessOrEqual(t, k.Reads, truth[k.Name])
		require.InEpsilon(t, truth[k.Name], k.Reads, 0.05)
	}

	// Read counts decay over time.
	again, _ := h.Top(1, 21*time.Second)
	later, counted := h.Top(1, 22*time.Second)
	require.Equal(t, again[0].Reads/2, later[0].Reads)
	require.Equal(t, again[0].Variance/4, later[0].Variance)
	require.Equal(t, 11500*time.Millisecond, counted)
	h.Stop()
	top, _ = h.Top(1, 23*time.Second)
	require.Empty(t, top)
}
