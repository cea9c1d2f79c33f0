package protocol

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// fullTags returns a set of MaxTags tags.
func fullTags() Tags { return Tags(strings.Repeat("tag hash", MaxTags)) }

// requireRoundTrip checks that body decodes to want, and that the decoder rejects
// every shorter and a longer body.
func requireRoundTrip[T any](t *testing.T, want T, body []byte, read func([]byte) (T, error)) {
	t.Helper()
	got, err := read(body)
	require.NoError(t, err)
	require.Equal(t, want, got)
	for i := range body {
		_, err = read(body[:i])
		require.Error(t, err, "cut at %d", i)
	}
	_, err = read(append(body, 0))
	require.Error(t, err)
}

func readEntry(body []byte) (Entry, error) {
	codec := NewEntryCodec(frozenClocks{}, 1)
	r := wire.NewReader(body)
	e := codec.ReadEntry(&r)
	return e, r.End()
}

func encodeEntry(e Entry) []byte {
	codec := NewEntryCodec(frozenClocks{}, 0)
	return codec.AppendEntry(nil, &e)
}

func encodeResult(l Loaded) []byte {
	m := LoadReport{Cache: "users", Results: []ReportedLoad{{Key: "42", LoadID: 77, Loaded: l}}}
	return m.Encode(new(NewEntryCodec(frozenClocks{}, 0)))
}

func readFirstResult(body []byte) (Loaded, error) {
	m, err := ReadLoadReport(body, new(NewEntryCodec(frozenClocks{}, 1)))
	return append(m.Results, ReportedLoad{})[0].Loaded, err
}

func TestEntryMetadataRoundTrip(t *testing.T) {
	now := frozenClocks{}.Elapsed()
	plain := Entry{Expires: now + MaxTTL, Idle: time.Minute, MaxExpires: now + MaxTTL, Value: []byte("v")}
	for _, m := range []Metadata{
		{StaleAt: now + time.Second},
		{RefreshAt: now + time.Second},
		{Tags: TagsOf(1)},
		{StaleAt: now + MaxTTL, RefreshAt: now + MaxTTL, LagEnd: now + MaxTTL, AsOf: 1, Tags: fullTags() + TagsOf(1)},
	} {
		e := plain
		e.Meta = &m
		requireRoundTrip(t, e, encodeEntry(e), readEntry)
		require.LessOrEqual(t, len(encodeEntry(e))-len(encodeEntry(plain)), MaxMetadataBytes)
	}
}

func TestPastDeadlinesStayPast(t *testing.T) {
	e, err := readEntry(encodeEntry(Entry{Meta: &Metadata{StaleAt: 1, RefreshAt: 1}}))
	require.NoError(t, err)
	require.True(t, e.Meta.IsStale(frozenClocks{}.Elapsed()))
	require.True(t, e.Meta.IsDue(frozenClocks{}.Elapsed()))
}

func TestInvalidTagsAreRejected(t *testing.T) {
	for _, tags := range []Tags{"partial", fullTags() + TagsOf(1, 2)} {
		_, err := readEntry(encodeEntry(Entry{Meta: &Metadata{Tags: tags}}))
		require.Error(t, err)
		_, err = readAllWrites(encodeWrites("c", 0, Write{Tags: tags}))
		require.Error(t, err)
		_, err = readFirstResult(encodeResult(Loaded{Tags: tags}))
		require.Error(t, err)
	}
}

func TestSetLifetime(t *testing.T) {
	const now = 100
	for name, c := range map[string]struct{ end, idle, staleIfError, expires, freshUntil, endOfTTL time.Duration }{
		"no TTL":           {0, 0, 50, 0, 0, 0},
		"no fallback":      {200, 0, 0, 200, 200, 200},
		"fallback":         {200, 0, 50, 250, 200, 200},
		"idle before TTL":  {200, 10, 50, 110, 110, 200},
		"endless fallback": {200, 0, 1<<63 - 1, now + MaxTTL, 200, 200},
	} {
		var e Entry
		e.SetLifetime(now, c.end, c.idle, c.staleIfError, Metadata{})
		require.Equal(t, c.expires, e.Expires, name)
		require.Equal(t, c.freshUntil, e.FreshUntil(), name)
		require.Equal(t, c.endOfTTL, e.EndOfTTL(), name)
		require.Equal(t, c.end != 0 && c.staleIfError != 0, e.Meta.IsStale(c.end), name)
		require.False(t, e.Meta.IsStale(c.end-1), name)
	}
}

func TestTagsWith(t *testing.T) {
	ab, err := Tags("").With(7, "a", "b", "a")
	require.NoError(t, err)
	b, _ := Tags("").With(7, "b")
	ba, _ := b.With(7, "a", "b")
	require.Equal(t, ab, ba)
	require.Len(t, slices.Collect(ab.All()), 2)
	for tag := range ab.All() {
		require.Equal(t, AnyTag(7), tag.Cache())
		require.NotEqual(t, AnyTag(7), tag)
	}

	var full Tags
	for i := range MaxTags {
		full, err = full.With(7, fmt.Sprintf("%*d", MaxTagBytes, i))
		require.NoError(t, err)
	}
	_, err = full.With(7, "one more")
	require.ErrorIs(t, err, ErrTooLarge)
	_, err = b.With(7, strings.Repeat("x", MaxTagBytes+1))
	require.ErrorIs(t, err, ErrTooLarge)
}

func TestWriteMetadataRoundTrip(t *testing.T) {
	v := []byte("v")
	writes := []Write{
		{Key: "a", Value: v, Idle: time.Minute, StaleIfError: time.Hour, Tags: fullTags(), Cond: true},
		{Key: "b", Value: v, StaleIfError: time.Hour},
		{Key: "c", Value: v, Tags: TagsOf(1)},
		{Key: "d", Value: v},
	}
	body := encodeWrites("users", 99, writes...)
	requireRoundTrip(t, writes, body, readAllWrites)
}

func TestPolicyRoundTrip(t *testing.T) {
	for _, p := range []ReadPolicy{
		{}, {Intent: AcceptStale}, {Intent: HaveFallback}, {Intent: RefreshIfDue}, {Intent: RefreshNow},
		{HaveFallback, 1e9, 2e9, ClaimRequest{WaitOnly, 9, 7, 2, 4e9, 5e9, TagsOf(7), true}},
	} {
		get := Get{Mode: GetLoad, Policy: p, Cache: "users", Key: "42"}
		requireRoundTrip(t, get, get.Append(nil), ReadGet)
		many := GetMany{Load: true, Policy: p, Cache: "users", Keys: []string{"42"}, LoadTimeout: 1e9, FromOwner: true}
		requireRoundTrip(t, many, many.Append(nil), ReadGetMany)
	}
	_, err := ReadGet((&Get{Policy: ReadPolicy{Intent: RefreshNow + 1}}).Append(nil))
	require.Error(t, err)

	l := Loaded{
		Value: []byte("v"), TTL: -1, Expiry: 2 * time.Hour, Idle: time.Minute,
		Inputs:     Inputs{3 * time.Hour, []TagRow{{1, 2}}},
		LoadPolicy: LoadPolicy{time.Second, 2 * time.Second, 3 * time.Second, 4 * time.Second, fullTags()},
	}
	requireRoundTrip(t, l, encodeResult(l), readFirstResult)
	l.LoadPolicy = LoadPolicy{RefreshAfter: -time.Second, StaleIfError: 1<<63 - 1}
	l, err = readFirstResult(encodeResult(l))
	require.NoError(t, err)
	require.Equal(t, LoadPolicy{StaleIfError: MaxTTL}, l.LoadPolicy)
	_, err = ReadDelegations(EncodeDelegations([]Delegation{{Index: 3}}), 3)
	require.Error(t, err)
}

func TestTagMessagesRoundTrip(t *testing.T) {
	d := TagDeletions{Watermarks: []TagWatermark{{AnyTag(1), 2, 300, 3}}, Rows: []TagRow{{1, 9}, {1<<64 - 1, 4}}}
	require.EqualValues(t, 9, d.Latest())
	q := DeleteTags{OpID: 5, Until: 6, Deletions: d, Covered: []uint64{7, 8}}
	requireRoundTrip(t, q, q.Encode(), ReadDeleteTags)
	requireRoundTrip(t, 9, EncodeTimestamp(9), ReadTimestamp)
	requireRoundTrip(t, SyncTags{300, 2}, SyncTags{300, 2}.Encode(), ReadSyncTags)
	page := TagPage{Deletions: d, Seq: 300, More: true}
	requireRoundTrip(t, page, page.Encode(), ReadTagPage)

	page.Deletions.SetTime(20)
	require.EqualValues(t, 20, page.Deletions.Rows[1].DeletedAt)
	require.EqualValues(t, 4, d.Rows[1].DeletedAt, "rows are shared between messages")
	for _, rows := range []int{MaxTagPageRows, MaxTagPageRows + 1} {
		page.Deletions.Rows = make([]TagRow, rows)
		_, err := ReadTagPage(page.Encode())
		require.Equal(t, rows > MaxTagPageRows, err != nil)
	}
}

// A DeleteTag waits for all members, so more members can be missing than a key
// has owners.
func TestPartialWriteErrorRoundTrip(t *testing.T) {
	sent := &PartialWriteError{Err: context.DeadlineExceeded}
	for i := range uint64(100) {
		sent.Missing = append(sent.Missing, ring.Member{Incarnation: i, Name: "a", Addr: "b:1"})
	}
	r := wire.NewReader(AppendError(nil, fmt.Errorf("wrapped: %w", sent)))
	got, ok := errors.AsType[*PartialWriteError](ReadError(&r))
	require.NoError(t, r.End())
	require.True(t, ok)
	require.Equal(t, sent.Missing, got.Missing)
	require.EqualError(t, got, sent.Error())
}
