package store

import (
	"bytes"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// applyNew stores e under key with a new version, and returns the stored entry.
func applyNew(t *testing.T, s *Store, key string, e protocol.Entry) (*Namespace, protocol.Entry) {
	t.Helper()
	ns, err := s.Namespace("things")
	require.NoError(t, err)
	e.Order = version.OfWrite(s.clock.Next())
	_, applied, err := s.Apply(ns, key, e, FromRequest)
	require.NoError(t, err)
	require.True(t, applied)
	return ns, e
}

func TestTrailerRoundTrip(t *testing.T) {
	s, _ := newTestStore()
	for _, size := range []int{0, 1, 300, 1 << 20} {
		for _, meta := range []*protocol.Metadata{
			{Tags: protocol.TagsOf(1)},
			{StaleAt: time.Hour, RefreshAt: time.Minute},
			{StaleAt: time.Hour, Tags: protocol.Tags(strings.Repeat("tag hash", protocol.MaxTags))},
			nil,
		} {
			buffer := bytes.Repeat([]byte{0xff}, size+200)
			ns, want := applyNew(t, s, "k", protocol.Entry{Value: buffer[:size], Meta: meta})
			require.Equal(t, len(buffer), bytes.Count(buffer, []byte{0xff}), "the caller's buffer was modified")
			copied, ok := s.Lookup(ns, "k", false)
			require.True(t, ok)
			pinned, pin, ok := s.LookupPinned(ns, "k", false)
			require.True(t, ok)
			for _, got := range []protocol.Entry{copied, pinned} {
				require.True(t, bytes.Equal(want.Value, got.Value))
				require.Equal(t, meta, got.Meta)
				require.Zero(t, got.Flags)
			}
			pin.Release()
			head, _ := s.Head(ns, "k")
			require.Equal(t, meta, head.Meta)
		}
	}
}

// A peer must not be able to make the store parse a value as a trailer.
func TestMetadataFlagFromPeerIsIgnored(t *testing.T) {
	s, _ := newTestStore()
	ns, _ := applyNew(t, s, "k", protocol.Entry{Flags: flagMetadata, Value: []byte{0xff}})
	got, ok := s.Lookup(ns, "k", false)
	require.True(t, ok)
	require.Equal(t, []byte{0xff}, got.Value)
	require.Nil(t, got.Meta)
}

func TestFreshness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newTestStore()
		meta := &protocol.Metadata{StaleAt: time.Second, Tags: protocol.TagsOf(7)}
		applyNew(t, s, "absent", protocol.Entry{Flags: protocol.FlagNegative, Expires: time.Hour, Meta: meta})
		ns, value := applyNew(t, s, "value", protocol.Entry{Value: []byte("v"), Expires: time.Hour, Meta: meta})
		// foundBy lists the methods that return the entry of key.
		foundBy := func(key string) (names []string) {
			add := func(name string) func(protocol.Entry, bool) {
				return func(_ protocol.Entry, ok bool) {
					if ok {
						names = append(names, name)
					}
				}
			}
			add("lookup")(s.Lookup(ns, key, false))
			add("peek fresh")(s.PeekFresh(ns, key))
			add("fallback")(s.Lookup(ns, key, true))
			add("peek")(s.Peek(ns, key))
			add("head")(s.Head(ns, key))
			return names
		}
		scanned := func() (found bool) {
			s.eachValue(ns, ring.ShardOf(ns.Keyspace, "value"), func(*bytestore.Entry) { found = true })
			return found
		}
		all := []string{"lookup", "peek fresh", "fallback", "peek", "head"}
		require.Equal(t, all, foundBy("value"))
		require.Equal(t, all, foundBy("absent"))
		require.True(t, scanned())

		time.Sleep(time.Second)
		require.Equal(t, Stale, s.FreshnessOf(&value))
		require.Equal(t, []string{"fallback", "peek", "head"}, foundBy("value"))
		require.Equal(t, []string{"peek", "head"}, foundBy("absent"))
		require.False(t, scanned())

		s.Tags.Merge([]protocol.TagRow{{Tag: 7, DeletedAt: value.Version().Time}})
		require.Equal(t, TagDeleted, s.FreshnessOf(&value))
		require.Equal(t, []string{"head"}, foundBy("value"))

		time.Sleep(time.Hour)
		require.Empty(t, foundBy("value"))
	})
}

func TestCompareAndApplyFailsAfterTagDeletion(t *testing.T) {
	s, _ := newTestStore()
	ns, e := applyNew(t, s, "key", protocol.Entry{Meta: &protocol.Metadata{Tags: protocol.TagsOf(7)}})
	base := s.CurrentVersion(ns, "key")
	s.Tags.Merge([]protocol.TagRow{{Tag: 7, DeletedAt: e.Version().Time}})
	next := protocol.Entry{Order: version.OfWrite(s.clock.Next())}
	_, applied, err := s.CompareAndApply(ns, "key", next, FromRequest, &base)
	require.NoError(t, err)
	require.False(t, applied)
}
