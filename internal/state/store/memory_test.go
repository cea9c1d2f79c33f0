package store

import (
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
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
	m := NewMemory(member, protocol.MemoryLimit{Bytes: 4 << 20}, 1<<20)
	s := m.NewStore(Options{Now: member.Clock.Elapsed, Clock: member.HLC})
	before := s.Entries.Stats().MaxBytes
	near := new(fakeNear)
	for i := range 300 {
		require.NoError(t, s.Namespaces.Register(fmt.Sprint("cache", i), func(*Namespace) *Registration {
			return &Registration{Near: near}
		}))
	}
	require.Equal(t, before-(m.appliedOverhead.Load()-nearShare(4<<20)), s.Entries.Stats().MaxBytes)
	require.Less(t, m.overhead.Load()-m.appliedOverhead.Load(), int64(4<<20)/128+1)
	require.Equal(t, nearShare(4<<20)+heapShare(storeShare(4<<20)-m.appliedOverhead.Load()), near.maxBytes)
	m.Resize(64 << 20)
	require.Equal(t, storeShare(64<<20), s.Entries.Stats().MaxBytes)
	require.Equal(t, nearShare(64<<20)+heapShare(storeShare(64<<20)-m.overhead.Load()), near.maxBytes)
}

func TestDivideNear(t *testing.T) {
	for _, test := range []struct {
		name          string
		bytes, limits []int64
		weights       []float64
	}{
		{"unused memory is offered to all", []int64{0, 0}, []int64{1000, 1000}, []float64{1, 9}},
		{"an empty cache may claim its share", []int64{0, 1000}, []int64{100, 1000}, []float64{1, 9}},
		{"an idle cache keeps unwanted memory", []int64{800, 200}, []int64{800, 900}, []float64{1, 9}},
		{"an idle cache loses only the excess", []int64{800, 250}, []int64{750, 900}, []float64{1, 9}},
		{"full caches shrink by weight", []int64{900, 900}, []int64{250, 750}, []float64{1, 3}},
		{"an unused share is divided", []int64{100, 800, 100}, []int64{800, 800, 450}, []float64{8, 1, 1}},
	} {
		t.Run(test.name, func(t *testing.T) {
			var claims []nearClaim
			want := make(map[*Registration]int64)
			for i, bytes := range test.bytes {
				claims = append(claims, nearClaim{reg: new(Registration), bytes: bytes, weight: test.weights[i]})
				want[claims[i].reg] = test.limits[i]
			}
			divideNear(claims, 1000)
			for _, c := range claims {
				require.InDelta(t, want[c.reg], c.limit, 1)
			}
		})
	}
}

// A fakeNear is an empty near cache that records the calls of its store.
type fakeNear struct {
	NearCache
	maxBytes   int64
	invalidate func(key string)
}

func (f *fakeNear) Invalidate(key string)      { f.invalidate(key) }
func (f *fakeNear) SetMaxBytes(maxBytes int64) { f.maxBytes = maxBytes }
func (f *fakeNear) Bytes() int64               { return 0 }
