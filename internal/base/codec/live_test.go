package codec

import (
	"bytes"
	"database/sql"
	"encoding/json"
	"hash/maphash"
	"net/http"
	"net/netip"
	"net/url"
	"reflect"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A row has a private field beside its data.
type row[T any] struct {
	ID      int
	private T
}

// requireLive checks that the codec and Clone refuse v, and name a remedy.
func requireLive[V any](t *testing.T, v V, reason error) {
	t.Helper()
	c, _, err := For[V](nil)
	if err == nil {
		_, err = c.Append(nil, v)
	}
	require.ErrorIs(t, err, reason)
	require.ErrorContains(t, err, "peercache.JSON")
	_, err = Clone(v)
	require.ErrorIs(t, err, reason)
	require.ErrorContains(t, err, "Options.Clone")
}

type service struct {
	Names map[int]int
	mu    sync.Mutex
}

// The race detector fails this test if the codec reads the map.
func TestGuardedMapIsNotRead(t *testing.T) {
	s := &service{Names: map[int]int{}}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.Names[1] = 1
	})
	requireLive(t, row[*service]{1, s}, errGuarded)
	requireLive(t, row[[]*service]{1, []*service{s}}, errGuarded)
	requireLive(t, row[box[*service]]{1, box[*service]{s}}, errGuarded)
	requireLive(t, row[*box[*service]]{1, &box[*service]{s}}, errGuarded)
	requireLive(t, struct{ *service }{s}, errGuarded)
	requireLive(t, wrapper[*service]{data: s}, errGuarded)

	type guardedBy[L any] struct {
		ID    int
		names map[int]int
		lock  L
	}
	type ownMutex sync.RWMutex
	requireLive(t, &guardedBy[sync.Mutex]{names: s.Names}, errGuarded)
	requireLive(t, &guardedBy[*sync.Mutex]{names: s.Names, lock: &s.mu}, errGuarded)
	requireLive(t, &guardedBy[sync.Locker]{names: s.Names}, errGuarded)
	requireLive(t, &guardedBy[ownMutex]{names: s.Names}, errGuarded)
	requireLive(t, &guardedBy[[4]sync.Mutex]{names: s.Names}, errGuarded)
	requireLive(t, &guardedBy[withMutex]{names: s.Names}, errGuarded)
	requireLive(t, &guardedBy[chan int]{names: s.Names, lock: make(chan int)}, errNotData)

	type view struct {
		Names map[int]int
		mu    *sync.Mutex
	}
	requireLive(t, row[view]{1, view{s.Names, &s.mu}}, errGuarded)
	requireLive(t, row[*guardedBy[embedsMutex]]{1, &guardedBy[embedsMutex]{names: s.Names}}, errGuarded)
	requireLive(t, asText[*service]{s}, errGuarded)
	requireLive(t, &locked[*service]{data: s}, errGuarded)

	type inheritsLock struct {
		embedsMutex
		names map[int]int
	}
	requireLive(t, &inheritsLock{names: s.Names}, errGuarded)
	type inheritsData struct {
		sync.Mutex
		row[map[int]int]
	}
	requireLive(t, &inheritsData{row: row[map[int]int]{1, s.Names}}, errGuarded)
}

func TestExportedDataBesideALock(t *testing.T) {
	names := map[int]int{1: 2}
	roundTrip(t, box[*service]{&service{Names: names}})
	roundTrip(t, &row[service]{1, service{Names: names}})
	roundTrip(t, row[*service]{ID: 1})

	held := new(sync.RWMutex)
	held.Lock()
	defer held.Unlock()
	require.True(t, requireAccepted(t, row[*sync.RWMutex]{1, held}).private.TryLock())
	require.True(t, requireAccepted(t, box[*sync.RWMutex]{held}).F.TryLock())
	roundTrip(t, row[*sync.Once]{}, row[*sync.Once]{1, new(sync.Once)})
}

func TestOnce(t *testing.T) {
	exported := new(row[sync.Once])
	roundTrip(t, exported)
	exported.private.Do(func() { exported.ID += 150 })
	requireLive(t, exported, errGuarded)

	type cart struct {
		Prices []int
		once   sync.Once
		total  int `peercache:"-"`
	}
	tagged := &cart{Prices: []int{150}}
	tagged.once.Do(func() { tagged.total += 150 })
	require.Equal(t, &cart{Prices: []int{150}}, requireAccepted(t, tagged))
}

// A sorted has marshal methods that install the default order.
type sorted struct {
	items []int
	less  func(a, b int) bool
}

func newSorted() *sorted { return &sorted{less: func(a, b int) bool { return a < b }} }

func (s *sorted) MarshalJSON() ([]byte, error) { return json.Marshal(s.items) }
func (s *sorted) UnmarshalJSON(data []byte) error {
	*s = *newSorted()
	return json.Unmarshal(data, &s.items)
}

func TestStateOfThisProcess(t *testing.T) {
	roundTrip(t, row[func()]{ID: 1})
	requireLive(t, row[func()]{1, func() {}}, errNotData)
	requireLive(t, row[[]func()]{1, []func(){func() {}}}, errNotData)
	requireLive(t, row[*sync.Cond]{1, sync.NewCond(nil)}, errNotData)
	requireLive(t, row[maphash.Seed]{1, maphash.MakeSeed()}, errNotData)

	require.True(t, requireAccepted(t, newSorted()).less(1, 2))
	requireLive(t, &sorted{less: func(a, b int) bool { return a > b }}, errNotData)

	type tree struct { // It resembles a connection pool, but must not be dropped.
		less func()
		root error
	}
	requireLive(t, row[*tree]{1, &tree{less: func() {}, root: nil}}, errNotData)
}

func TestClientIsNeverStored(t *testing.T) {
	type client struct {
		HTTP  *http.Client
		Token string
	}
	requireLive(t, row[*client]{1, &client{http.DefaultClient, "secret"}}, errClient)
	requireLive(t, box[client]{client{nil, "secret"}}, errClient)
	requireLive(t, wrapper[*client]{data: &client{nil, "secret"}}, errClient)
	roundTrip(t, row[*client]{ID: 1})
}

func TestMapKeysThatWouldNotBeFound(t *testing.T) {
	requireRefused(t, map[*int]int{new(1): 1}, "would not be found")
	requireRefused(t, map[any]int{new(1): 1}, "would not be found")
	requireRefused(t, map[box[*int]]int{{new(1)}: 1}, "would not be found")
	roundTrip(t, map[netip.Addr]int{netip.MustParseAddr("fe80::1%eth0"): 1})
}

func TestJSONMethodsKeepAsMuchAsFields(t *testing.T) {
	type sparse struct {
		Tags []int `json:",omitempty"`
	}
	roundTrip(t, wrapper[sparse]{data: sparse{[]int{}}})
	require.Equal(t, 5, cap(requireAccepted(t, wrapper[[]int]{data: make([]int, 5)}).data))
}

func TestNetworkTypesInAnInterface(t *testing.T) {
	roundTrip[any](t, url.Values{"scope": {"read"}}, netip.IPv6Loopback(),
		netip.MustParseAddrPort("10.0.0.1:80"), []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")})
}

// convert decodes the encoding of v as a To.
func convert[To, From any](t *testing.T, v From) (To, error) {
	t.Helper()
	from, _, err := For[From](nil)
	require.NoError(t, err)
	data, err := from.Append(nil, v)
	require.NoError(t, err)
	to, _, err := For[To](nil)
	require.NoError(t, err)
	return to.Decode(data)
}

func TestOnlyANewFieldIsSet(t *testing.T) {
	type session struct{ Locale, User string }
	_, err := convert[struct{ User string }](t, &session{Locale: "de"})
	require.NoError(t, err)
	_, err = convert[struct{ Title string }](t, &session{})
	require.ErrorIs(t, err, errNoKnownField)
}

func TestOtherNullableType(t *testing.T) {
	seven := sql.NullInt32{Int32: 7, Valid: true}
	_, err := convert[sql.NullInt64](t, seven)
	require.Error(t, err)
	_, err = convert[box[sql.Null[int32]]](t, box[sql.NullInt32]{seven})
	require.Error(t, err)
	_, err = convert[box[sql.NullInt64]](t, box[sql.NullInt32]{})
	require.NoError(t, err)
}

func TestDecodingErrorsQuoteNoMapKey(t *testing.T) {
	check := func(_ any, err error) {
		t.Helper()
		require.Error(t, err)
		require.NotContains(t, err.Error(), "secret")
	}
	m := map[string]int{"secret": 1}
	check(convert[map[netip.Addr]int](t, m))
	check(convert[map[string]bool](t, m))
	check(convert[wrapper[map[int]int]](t, wrapper[map[string]int]{data: m}))
	check(convert[wrapper[map[netip.Addr]int]](t, wrapper[map[string]int]{data: m}))
	check(JSON[map[netip.Addr]int]{}.Decode([]byte(`{"secret":1}`)))
}

// An asText passes its data to encoding/json from its text methods.
type asText[T any] struct{ data T }

func (a asText[T]) MarshalText() ([]byte, error)     { return json.Marshal(a.data) }
func (a *asText[T]) UnmarshalText(text []byte) error { return json.Unmarshal(text, &a.data) }

func TestCycleThroughTextMethods(t *testing.T) {
	type node struct{ Next asText[*node] }
	n := new(node)
	n.Next.data = n
	requireLive(t, n, errCycle)
}

// A locked takes its lock in MarshalJSON.
type locked[T any] struct {
	mu   sync.Mutex
	data T
}

func (l *locked[T]) UnmarshalJSON(data []byte) error { return json.Unmarshal(data, &l.data) }
func (l *locked[T]) MarshalJSON() ([]byte, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return json.Marshal(l.data)
}

func TestLockHidesNoChange(t *testing.T) {
	type inner struct {
		sync.Mutex
		Any any
	}
	roundTrip(t, &row[asText[any]]{1, asText[any]{1}})
	requireLive(t, asText[*inner]{&inner{Any: 1}}, errGuarded)
	requireLive(t, &locked[map[time.Time]int]{data: map[time.Time]int{}}, errGuarded)
	roundTrip(t, &locked[[]hidden]{data: []hidden{{1}}})
	requireLive(t, &locked[[]halfSeen]{data: []halfSeen{{1, 2}}}, errGuarded)
}

// A lazy computes its length on first use.
type lazy struct {
	text   string
	once   sync.Once
	length int
}

func (l *lazy) MarshalText() ([]byte, error) { return []byte(l.text), nil }
func (l *lazy) UnmarshalText(text []byte) error {
	l.text = string(text)
	return nil
}

func TestLazyValueIsStoredByItsMethods(t *testing.T) {
	l := &lazy{text: "a"}
	l.once.Do(func() { l.length++ })
	require.Equal(t, &lazy{text: "a"}, requireAccepted(t, l))
}

func TestLocalKeyFromAnotherZone(t *testing.T) {
	at := time.Unix(1e9, 0)
	key := appendTime(nil, at.In(time.FixedZone("Local", 1234)))
	key = bytes.Replace(key, appendInt(nil, keyFixedZone), appendInt(nil, keyZone), 1)
	var m map[time.Time]int
	require.NoError(t, layoutOf(reflect.TypeOf(m)).decode(slices.Concat([]byte{majorMap | 1}, key, []byte{7}), &m))
	require.Equal(t, 7, m[at])
}
