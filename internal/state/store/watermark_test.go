package store

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
)

// Dropping a key's entry must not let an older write of that key back in, and
// must not block writes of other keys in the shard.
func TestWatermarkOfDroppedWrite(t *testing.T) {
	written := func(ms uint64) version.Order { return version.OfWrite(version.Version{Time: ms << 16, Incarnation: 7}) }
	later := protocol.Entry{Order: written(3), Value: []byte("later")}
	expired := later
	deleted := protocol.Entry{Order: written(3), Flags: protocol.FlagTombstone}
	expired.Expires = -time.Second // already expired
	dropOld := func(s *Store, ns *Namespace) { s.DropAtOrBelow(ns, "key", written(5).Write) }
	for name, c := range map[string]struct {
		held protocol.Entry
		drop func(*Store, *Namespace)
	}{
		"a value that may be deleted on a peer": {later, dropOld},
		"an expired value":                      {expired, dropOld},
		"a tombstone":                           {deleted, dropOld},
		"a newer value that is too large": {later, func(s *Store, ns *Namespace) {
			s.Supersede(ns, "key", written(4))
		}},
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
			require.Equal(t, name == "a tombstone", held)
			before := protocol.Entry{Order: written(2), Value: []byte("before")}
			for i := 0; ; i++ { // Find another key in the same shard.
				other := string(rune('a' + i))
				if i > 1<<20 {
					t.Fatal("found no other key in the same shard")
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
			require.False(t, applied)
		})
	}
}

// A value that has expired locally becomes visible again when another owner
// sends a copy that was renewed by reads.
func TestValueRenewedByPeerIsRevived(t *testing.T) {
	s, _ := newTestStore()
	ns, err := s.Namespace("things")
	require.NoError(t, err)
	e := protocol.Entry{
		Order:   version.OfWrite(version.Version{Time: 1 << 16, Incarnation: 7}),
		Value:   []byte("v"),
		Expires: -time.Second,
	}
	visibleAfter := func(from source) bool {
		_, _, err := s.Apply(ns, "key", e, from)
		require.NoError(t, err)
		_, visible := s.Peek(ns, "key")
		return visible
	}
	require.False(t, visibleAfter(FromRequest))
	require.False(t, visibleAfter(FromPeer), "the peer's copy has also expired")
	e.Expires = time.Hour
	require.False(t, visibleAfter(FromRequest), "a retried write must not revive the entry")
	require.True(t, visibleAfter(FromPeer))
}

// Other members ignore a Clear whose timestamp is far in the future, so its
// watermark must not replace the GC watermark of later writes.
func TestSkewedClearDoesNotReplaceGCWatermark(t *testing.T) {
	s, _ := newTestStore()
	ns, err := s.Namespace("things")
	require.NoError(t, err)
	k := ns.Key("key")
	write := s.clock.Next()
	s.Clear(ns, int(k.Shard), version.Version{Time: version.After(write.Time, time.Hour)})
	s.RaiseKeyWatermark(&k, write)
	require.Equal(t, write, s.gcWatermark(&k))
}

// A write that is too large to store must still invalidate in-flight loads of
// its key.
func TestSupersedeCallsOnWrite(t *testing.T) {
	s, _ := newTestStore()
	ns, err := s.Namespace("things")
	require.NoError(t, err)
	writes := new(writeRecorder)
	s.observer = writes
	s.Supersede(ns, "key", version.OfWrite(s.clock.Next()))
	require.Equal(t, []string{"key"}, writes.keys)
}

// A writeRecorder records the keys that are passed to OnWrite.
type writeRecorder struct {
	noObserver
	keys []string
}

func (r *writeRecorder) OnWrite(_ *Namespace, key string) { r.keys = append(r.keys, key) }

func TestClearRejectsOlderEntries(t *testing.T) {
	s, _ := newTestStore()
	ns, err := s.Namespace("things")
	require.NoError(t, err)
	older := protocol.Entry{Order: version.OfWrite(s.clock.Next()), Value: []byte("older")}
	s.Clear(ns, int(ns.Key("key").Shard), s.clock.Next())
	_, applied, err := s.Apply(ns, "key", older, FromRequest)
	require.NoError(t, err)
	require.False(t, applied)
}

// Another owner's reads can revive an idle entry whose absence this node has leased.
func TestExtendInvalidatesRevivedEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newTestStore()
		ns, err := s.Namespace("things")
		require.NoError(t, err)
		e := protocol.Entry{Order: version.OfWrite(s.clock.Next()), Expires: time.Minute, Idle: time.Minute}
		_, _, err = s.Apply(ns, "key", e, FromRequest)
		require.NoError(t, err)
		var invalidated []string
		near := &fakeNear{invalidate: func(key string) { invalidated = append(invalidated, key) }}
		ns.Registration.Store(&Registration{Near: near})

		e.Expires += time.Second
		s.Extend(ns, "key", &e)
		require.Empty(t, invalidated)

		time.Sleep(time.Hour)
		require.True(t, s.IsMissing(ns, "key"))
		e.Expires += time.Hour
		s.Extend(ns, "key", &e)
		require.False(t, s.IsMissing(ns, "key"))
		require.Equal(t, []string{"key"}, invalidated)
	})
}

// Another owner lacks a loaded value, because it has evicted its copy or has not received
// the value yet. Its watermark is the deletion that preceded the load.
func TestWatermarkKeepsValueLoadedAfterIt(t *testing.T) {
	deleted := version.Version{Time: 3 << 16, Incarnation: 7}
	loaded := version.Order{Write: deleted, Load: version.Version{Time: 4 << 16, Incarnation: 7}}
	s, _ := newTestStore()
	ns, err := s.Namespace("things")
	require.NoError(t, err)
	_, _, err = s.Apply(ns, "key", protocol.Entry{Order: loaded, Value: []byte("v")}, FromRequest)
	require.NoError(t, err)

	s.DropAtOrBelow(ns, "key", deleted)
	require.False(t, s.IsMissing(ns, "key"))
	s.DropAtOrBelow(ns, "key", deleted.Successor())
	require.True(t, s.IsMissing(ns, "key"))
}
