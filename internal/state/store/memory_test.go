package store

import (
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/state/local"
)

// The memory overhead of caches reduces the memory available to entries.
func TestOverheadReducesStoreLimit(t *testing.T) {
	member := local.New(
		local.Options{
			Interval: time.Second,
			Timeout:  5 * time.Second,
			Log:      slog.New(slog.DiscardHandler),
			Clock:    clock.NewSystem(),
		},
	)
	defer member.Tasks.Close()
	m := NewMemory(member, 4<<20, 1<<20)
	s := m.NewStore(
		Options{Now: member.Clock.Elapsed, Clock: member.HLC, HasLimit: func(*Namespace) bool { return false }},
	)
	before := s.Entries.Stats().MaxBytes
	var near int64
	for i := range 300 {
		require.NoError(t, s.Namespaces.Register(fmt.Sprint("cache", i), func(*Namespace) *Registration {
			return &Registration{
				ResizeNear: func(size int64) { near = size },
				NearStats:  func() (entries, bytes int64) { return 0, 0 },
			}
		}))
	}
	require.Equal(t, before-(m.appliedOverhead.Load()-nearShare(4<<20)), s.Entries.Stats().MaxBytes)
	require.Less(t, m.overhead.Load()-m.appliedOverhead.Load(), int64(4<<20)/128+1)
	require.Zero(t, near)
	m.Resize(64 << 20)
	require.Equal(t, storeShare(64<<20), s.Entries.Stats().MaxBytes)
	require.Equal(t, (nearShare(64<<20)-m.overhead.Load())/300, near)
}
