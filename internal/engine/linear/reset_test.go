package linear

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

// TestReset resets the group on a partitioned member while the majority is
// still alive and accepting writes. When the partition heals, the smaller group
// must discard its data, although its versions are higher.
func TestReset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 5)
		time.Sleep(5 * time.Second)
		setAll := func(l *Caches, value string) {
			for i := range 100 {
				_, err := l.Change(t.Context(), set(fmt.Sprint(i), value))
				require.NoError(t, err)
			}
		}
		setAll(cs.all()[0], "1")
		voters := cs.all()[0].Group.Stats().Voters
		one := cs.Alive()[slices.IndexFunc(cs.Alive(), func(m *grouptest.Member) bool {
			return m.Incarnation == voters[0]
		})]
		cs.Partition(func(m *grouptest.Member) bool { return m == one })
		time.Sleep(10 * time.Second)
		for _, m := range cs.Alive() {
			if m != one {
				setAll(cs.of[m], "2")
			}
		}
		require.NoError(t, one.Group.Reset(t.Context()))
		cs.Await(5*time.Second, "member has a lease", grouptest.HaveLeases(one))
		setAll(cs.of[one], "3")
		cs.Heal()
		cs.Await(20*time.Second, "all shards are synced", cs.allSynced)
		for i := range 100 {
			for _, l := range cs.all() {
				require.Equal(t, "2", get(t, l, fmt.Sprint(i)))
			}
		}
	})
}

// TestSyncStateResetsWithGroup checks that sync progress does not carry over to
// a new group, whose epoch numbers start over.
func TestSyncStateResetsWithGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cs := newTestCluster(t, 3)
		cs.Await(5*time.Second, "all shards are synced", cs.allSynced)
		l := cs.all()[0]
		next := *l.Group.Committed()
		require.Equal(t, next.Current().Number, l.SyncAttempted())
		next.Generation += 1 << 32
		l.DropAll()
		l.placement.Store(newPlacement(&next, nil))
		require.Zero(t, l.SyncAttempted())
		require.Zero(t, l.Synced())
	})
}

// TestHasAllEpochsAfter checks the detection of gaps in a placement's epochs,
// with and without resets.
func TestHasAllEpochsAfter(t *testing.T) {
	const anew = 5 << 16
	for _, c := range []struct {
		epochs []uint64
		last   uint64
		is     bool
	}{
		{[]uint64{5}, 5, true}, {[]uint64{5}, 4, true}, {[]uint64{5}, 3, false}, {[]uint64{5}, 6, false},
		{[]uint64{2, 3, 4}, 2, true}, {[]uint64{2, 3, 4}, 1, true},
		{[]uint64{2, 4}, 3, true}, {[]uint64{2, 4}, 2, false},
		{[]uint64{2, 3, anew}, 3, true}, {[]uint64{2, 3, anew, anew + 1}, 2, true}, {[]uint64{2, 3, anew}, 4, false},
		{[]uint64{anew}, 3, false}, {[]uint64{3, anew}, anew + 64, false}, {[]uint64{3, anew + 64}, anew, false},
	} {
		p := new(placement)
		for i := range c.epochs {
			p.epochs = append(p.epochs, epoch{Epoch: &protocol.Epoch{Number: c.epochs[i]}})
		}
		require.Equal(t, c.is, hasAllEpochsAfter(p, c.last), "%v after %d", c.epochs, c.last)
	}
}
