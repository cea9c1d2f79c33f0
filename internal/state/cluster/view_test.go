package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

func member(incarnation uint64, addr, name string) protocol.NodeMeta {
	return protocol.NodeMeta{
		Name: name, Addr: addr, Weight: 1, State: ring.Active, Incarnation: incarnation,
		ReplicationFactor: 2,
		Algorithm:         1,
	}
}

// A view must have at most one member per address and per incarnation.
func TestViewOmitsReplacedAndDuplicateMembers(t *testing.T) {
	v := Next([]protocol.NodeMeta{
		member(
			5,
			"a:1",
			"new",
		),
		member(3, "a:1", "old"),
		member(4, "b:1", "first"),
		member(4, "c:1", "duplicate"),
		member(1, "a:1", "older"),
	}, nil, time.Time{}, time.Second)
	var names []string
	for _, m := range v.Members {
		names = append(names, m.Name)
	}
	require.Equal(t, []string{"first", "new"}, names, "members must be sorted by incarnation")
	require.Len(t, v.Current.Owners(0), 2)
	_, ok := v.Find(3)
	require.False(t, ok)
	m, ok := v.Find(5)
	require.True(t, ok)
	require.Equal(t, "new", m.Name)
}

func TestViewChange(t *testing.T) {
	a := member(1, "a:1", "a")
	b := member(2, "b:1", "b")
	c := member(3, "c:1", "c")
	three := Next([]protocol.NodeMeta{a, b, c}, nil, time.Time{}, time.Second)
	copies, primaries := three.Current.Count(1)
	require.Equal(t, Change{Digest: three.Digest, Gained: copies, Promoted: primaries}, three.Change(nil, 1))

	two := Next([]protocol.NodeMeta{a, b}, three, time.Time{}, time.Second)
	oldCopies, oldPrimaries := three.Current.Count(2)
	newCopies, newPrimaries := two.Current.Count(2)
	change := two.Change(three, 2)
	require.Equal(t, newCopies-oldCopies, change.Gained)
	require.Zero(t, change.Lost)
	require.GreaterOrEqual(t, change.Promoted, newPrimaries-oldPrimaries)
	copies, _ = three.Current.Count(3)
	require.Equal(t, Change{Digest: two.Digest, Lost: copies}, two.Change(three, 3))
}

func TestNoteMismatch(t *testing.T) {
	const grace = time.Second
	v := Next([]protocol.NodeMeta{member(1, "a:1", "a")}, nil, time.Now(), grace)
	require.False(t, v.NoteMismatch(grace), "a new mismatch may still be resolved by gossip")
	require.False(t, v.NoteMismatch(3*grace/2-1))
	require.True(t, v.NoteMismatch(3*grace/2), "a missed broadcast must be repaired within the grace period")
	require.False(t, v.NoteMismatch(2*grace-1), "a mismatch must be reported only twice per grace period")
	require.True(t, v.NoteMismatch(3*grace))
	require.False(t, v.NoteMismatch(10*grace), "a mismatch after a long gap must count as new")
	require.True(t, v.NoteMismatch(11*grace))
	later := Next(append(v.Members, member(2, "b:1", "b")), v, time.Now(), grace)
	require.False(t, later.NoteMismatch(12*grace), "a new view must reset the mismatch timer")
}
