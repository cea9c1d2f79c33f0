package store

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
)

// What is dropped for one key must neither let in what was before it, nor keep out another key of the shard.
func TestWatermarkOfDroppedWrite(t *testing.T) {
	written := func(ms uint64) version.Order { return version.OfWrite(version.Version{Time: ms << 16, Incarnation: 7}) }
	later := protocol.Entry{Order: written(3), Value: []byte("later")}
	expired, deleted := later, protocol.Entry{Order: written(3), Flags: protocol.FlagTombstone}
	expired.Expires = -time.Second // in the past
	dropUnder := func(s *Store, ns *Namespace) { s.DropAtOrBelow(ns, "key", written(5).Write) }
	for name, c := range map[string]struct {
		held   protocol.Entry
		drop   func(*Store, *Namespace)
		before bool // comes back, until the fill of the shard raises its floor
	}{
		"a value that may be deleted elsewhere": {later, dropUnder, true},
		"an expired value":                      {expired, dropUnder, false},
		"a deleted one":                         {deleted, dropUnder, false},
		"a later one that is too large":         {later, func(s *Store, ns *Namespace) { s.Supersede(ns, "key", written(4)) }, false},
	} {
		t.Run(name, func(t *testing.T) {
			s, _ := newTestStore()
			ns, err := s.Namespace("things")
			require.NoError(t, err)
			_, applied, err := s.Apply(ns, "key", c.held, FromRequest)
			require.NoError(t, err)
			require.True(t, applied)

			c.drop(s, ns)
			_, held := s.Peek(ns, "key")
			require.Equal(t, name == "a deleted one", held)
			before := protocol.Entry{Order: written(2), Value: []byte("before")}
			for i := 0; ; i++ { // of the same shard
				other := string(rune('a' + i))
				if i > 1<<20 {
					t.Fatal("no other key of the shard")
				}
				if ring.ShardOf(ns.Keyspace, other) == ring.ShardOf(ns.Keyspace, "key") {
					_, applied, err = s.Apply(ns, other, before, FromPeer)
					require.NoError(t, err)
					require.True(t, applied)
					break
				}
			}
			_, applied, err = s.Apply(ns, "key", before, FromPeer)
			require.NoError(t, err)
			require.Equal(t, c.before, applied)
		})
	}
}

// A value that is read at another holder lives on there. When it comes from there, it is shown again.
func TestValueRenewedByPeerIsRevived(t *testing.T) {
	s, _ := newTestStore()
	ns, err := s.Namespace("things")
	require.NoError(t, err)
	e := protocol.Entry{Order: version.OfWrite(version.Version{Time: 1 << 16, Incarnation: 7}), Value: []byte("v"), Expires: -time.Second}
	shownAfter := func(from source) bool {
		_, _, err := s.Apply(ns, "key", e, from)
		require.NoError(t, err)
		_, shown := s.Peek(ns, "key")
		return shown
	}
	require.False(t, shownAfter(FromRequest))
	require.False(t, shownAfter(FromPeer), "the copy has expired, too")
	e.Expires = time.Hour
	require.False(t, shownAfter(FromRequest), "the write comes once more")
	require.True(t, shownAfter(FromPeer))
}

// A Clear that was stamped by a clock far ahead counts for no other member, so it cannot stand for later writes.
func TestSkewedClearDoesNotReplaceGCWatermark(t *testing.T) {
	s, _ := newTestStore()
	ns, err := s.Namespace("things")
	require.NoError(t, err)
	k, write := ns.Key("key"), s.clock.Next()
	s.Clear(ns, int(k.Shard), version.Version{Time: version.After(write.Time, time.Hour)})
	s.RaiseKeyWatermark(&k, write)
	require.Equal(t, write, s.gcWatermark(&k))
}

// A write that is too large to be held ends the loads of its key all the same.
func TestSupersedeCallsOnWrite(t *testing.T) {
	s, _ := newTestStore()
	ns, err := s.Namespace("things")
	require.NoError(t, err)
	var calls []string
	s.onWrite = func(_ *Namespace, key string) { calls = append(calls, key) }
	s.Supersede(ns, "key", version.OfWrite(s.clock.Next()))
	require.Equal(t, []string{"key"}, calls)
}
