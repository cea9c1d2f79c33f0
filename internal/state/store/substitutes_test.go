package store

import (
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

func newTestSubstitutes(nodeMaxBytes int64) (s *Substitutes, charged *int64) {
	start := time.Now()
	charged = new(int64)
	now := func() time.Duration { return time.Since(start) }
	return NewSubstitutes(nodeMaxBytes, now, func(bytes int64) { *charged += bytes }), charged
}

func TestSubstituteAppliesToOneVersion(t *testing.T) {
	s, _ := newTestSubstitutes(64 << 20)
	v1 := version.Version{Time: 1, Incarnation: 7}
	v2 := version.Version{Time: 2, Incarnation: 7}
	e := protocol.Entry{Value: []byte("v"), CodecID: 5, Meta: &protocol.Metadata{Tags: protocol.TagsOf(1)}}
	s.Put("k", v1, e)
	got, ok := s.Get("k", v1)
	require.True(t, ok)
	require.Equal(t, []any{e.Value, e.CodecID, e.Meta}, []any{got.Value, got.CodecID, got.Meta})
	_, ok = s.Get("k", v2)
	require.False(t, ok)
	_, ok = s.Get("other", v1)
	require.False(t, ok)

	for _, deleted := range []version.Version{v2, v1} {
		s.Delete("k", deleted)
		_, ok = s.Get("k", v1)
		require.Equal(t, deleted != v1, ok)
	}
}

// A substitute lasts for its TTL, regardless of an idle TTL.
func TestSubstituteExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, idle := range []time.Duration{0, time.Second / 2, time.Minute} {
			s, _ := newTestSubstitutes(64 << 20)
			v := version.Version{Time: 1}
			e := protocol.Entry{Value: []byte("v")}
			e.SetExpiry(0, 10*time.Second, idle)
			s.Put("k", v, e)
			for second := range 12 {
				_, ok := s.Get("k", v)
				require.Equal(t, second < 10, ok, "after %d s with an idle TTL of %v", second, idle)
				time.Sleep(time.Second)
			}
		}
	})
}

func TestSubstitutesStayWithinTheirShare(t *testing.T) {
	for _, nodeMaxBytes := range []int64{1 << 20, 32 << 20} {
		s, charged := newTestSubstitutes(nodeMaxBytes)
		require.Zero(t, *charged)
		v := version.Version{Time: 1}
		for i := range 5000 {
			s.Put(strconv.Itoa(i), v, protocol.Entry{Value: make([]byte, 1000)})
		}
		s.Put("large", v, protocol.Entry{Value: make([]byte, 2<<20)})
		_, ok := s.Get("large", v)
		require.False(t, ok)
		require.Positive(t, *charged)
		require.LessOrEqual(t, *charged, nodeMaxBytes/substituteShare)
	}
}
