package cborcodec_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"
	"math"
	"math/big"
	"net/netip"
	"net/url"
	"regexp"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/codec/cborcodec"
	"github.com/peercache/peercache/internal/base/codec"
)

func Example() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer node.Close()

	type Point struct{ X, Y int }
	type Heights map[Point]float64 // JSON supports neither these keys nor infinity
	maps, err := peercache.New(node, "maps", peercache.Options[Heights]{
		Codec: cborcodec.Codec[Heights]{},
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := maps.Set(ctx, "moon", Heights{{1, 2}: math.Inf(1)}); err != nil {
		log.Fatal(err)
	}
	fmt.Println(maps.Get(ctx, "moon"))
	// Output: map[{1 2}:+Inf] <nil>
}

func roundTrip[V any](t *testing.T, v V) V {
	t.Helper()
	data, err := cborcodec.Codec[V]{}.Append([]byte("prefix"), v)
	require.NoError(t, err)
	require.Equal(t, "prefix", string(data[:6]))
	decoded, err := cborcodec.Codec[V]{}.Decode(data[6:])
	require.NoError(t, err)
	clear(data) // the value must not share memory with data
	return decoded
}

func encodeError[V any](v V) error {
	_, err := cborcodec.Codec[V]{}.Append(nil, v)
	return err
}

func TestRoundTrip(t *testing.T) {
	type value struct {
		Text    string
		Bytes   []byte
		Nil     []int
		Empty   []int
		Any     any
		At      time.Time
		Addr    netip.Addr
		Rat     *big.Rat
		Long    []bool // longer than the library allows by default
		Dropped int    `peercache:"-"`
	}
	v := value{
		Text: "caf\xe9", Bytes: []byte{1}, Empty: []int{},
		Any: map[string]any{"n": int64(1) << 60, "list": []any{1.0, "a", nil}},
		At:  time.Date(2026, 1, 2, 3, 4, 5, 6, time.UTC), Addr: netip.MustParseAddr("::1"),
		Rat: big.NewRat(1, 3), Long: make([]bool, 200_000),
	}
	withDropped := v
	withDropped.Dropped = 1
	require.Equal(t, v, roundTrip(t, withDropped))
	require.Equal(t, value{}, roundTrip(t, value{}))
	require.Nil(t, roundTrip[*value](t, nil))
	require.True(t, math.IsNaN(roundTrip(t, math.NaN())))

	old := time.Date(1880, 1, 2, 3, 4, 5, 6, time.FixedZone("LMT", 3208))
	require.True(t, old.Equal(roundTrip(t, old)))
}

func requireKept[V any](t *testing.T, values ...V) {
	t.Helper()
	for _, v := range values {
		require.Equal(t, v, roundTrip(t, v))
	}
}

// redacted has marshal methods that omit every field.
type redacted struct {
	Hash string `json:"-" cbor:"-"`
	salt string
}

func (redacted) MarshalBinary() ([]byte, error) { return nil, nil }
func (*redacted) UnmarshalBinary([]byte) error  { return nil }

func TestEveryFieldIsKept(t *testing.T) {
	requireKept(t, map[string][]*redacted{"k": {{Hash: "hash", salt: "salt"}}})

	type a struct{ ID, N int }
	type b struct{ N int }
	type onlyPointer struct{ *b }
	type embeds struct {
		a
		*b
		*onlyPointer
		*embeds
		time.Time
		ID int
	}
	requireKept(t, embeds{}, embeds{b: &b{}, onlyPointer: &onlyPointer{}},
		embeds{a{1, 2}, &b{3}, &onlyPointer{&b{4}}, &embeds{ID: 5}, time.Unix(6, 0), 7})
}

func TestNilAndZero(t *testing.T) {
	requireKept(t, nil, new(0))
	requireKept(t, nil, new((**int)(nil)), new(new((*int)(nil))), new(new(new(0))))
	requireKept(t, nil, new([]byte(nil)), &[]byte{})
	requireKept(t, nil, map[int]bool{})
	requireKept(t, nil, new(big.Int))
	requireKept(t, nil, new(any), new(any((*big.Int)(nil))))
}

func TestInterfaces(t *testing.T) {
	requireKept[any](t, nil, 1, int64(1), int64(-1), uint64(1), uint64(math.MaxUint64), float32(0.1), 1.0,
		json.Number("1.10"), time.Unix(1, 2), []any(nil), []any{}, []byte{}, []string{"a"}, big.NewInt(3),
		map[string]any{"k": map[string]any(nil)})
	requireKept(t, map[any]int{1: 1, "1": 2, nil: 3})
}

func TestOpaqueTypes(t *testing.T) {
	type date time.Time
	type amount big.Int
	requireKept(t, date{}, date(time.Date(20240, 1, 2, 0, 0, 0, 0, time.UTC)))
	requireKept(t, (*amount)(big.NewInt(-5)))
	requireKept(t, url.URL{Host: "example.com", User: url.UserPassword("ada", "secret")})
	requireKept(t, regexp.MustCompile("a+"))
	third := new(big.Float).SetPrec(200).SetRat(big.NewRat(1, 3))
	require.Zero(t, third.Cmp(roundTrip(t, third)))
}

func TestHandlesAreLeftZero(t *testing.T) {
	type model struct {
		sync.Mutex
		n     int
		db    *sql.DB
		ctx   context.Context
		hooks []func()
		done  chan int
	}
	v := &model{n: 1, db: new(sql.DB), ctx: t.Context(), hooks: []func(){nil}, done: make(chan int)}
	v.Lock()
	defer v.Unlock()
	require.Equal(t, &model{n: 1}, roundTrip(t, v))
}

// lossy is an opaque type that loses its state.
type lossy struct{ n int }

func (lossy) MarshalText() ([]byte, error) { return nil, nil }
func (*lossy) UnmarshalText([]byte) error  { return nil }

func TestLossyValuesAreRejected(t *testing.T) {
	type account struct {
		Limit any
		Parts []lossy
		err   error
	}
	require.ErrorContains(t, encodeError(account{Limit: redacted{}}), "account.Limit: an interface that holds")
	require.ErrorContains(t, encodeError(account{err: sql.ErrNoRows}), "account.err: an interface that holds")
	require.ErrorContains(t, encodeError(account{Parts: []lossy{{1}}}), "account.Parts[0]: lossy.n: MarshalText would")

	type key struct {
		N int `peercache:"-"`
	}
	require.ErrorContains(t, encodeError(map[key]int{{1}: 1, {2}: 2}), "2 map keys are decoded as 1")
}

func refusal[V any]() error {
	_, _, err := codec.For[V](cborcodec.Codec[V]{})
	return err
}

func TestUnsupportedTypes(t *testing.T) {
	require.ErrorContains(t, refusal[[]struct{ F func() }](), "[].F of type func(): it is not plain data")
	require.ErrorContains(t, refusal[struct{ DB *sql.DB }](), "DB of type")
	require.ErrorContains(t, refusal[struct{ zone *time.Location }](), "zone of type")
	require.ErrorContains(t, refusal[struct{ m sync.Map }](), "m of type")
	require.ErrorContains(t, refusal[error](), "it is an interface")
}

func TestCyclesAndSharing(t *testing.T) {
	type node struct{ left, Right *node }
	n := &node{}
	n.left, n.Right = n, n
	require.ErrorIs(t, encodeError(n), codec.ErrCycle)
	m := map[string]any{}
	m["a"], m["b"] = m, m
	require.ErrorIs(t, encodeError(m), codec.ErrCycle)

	diamonds := func(depth int) (n *node) {
		for range depth {
			n = &node{n, n}
		}
		return n
	}
	requireKept(t, diamonds(8))
	require.ErrorContains(t, encodeError(diamonds(100)), "too many pointers")
}

func TestOtherVersionOfAType(t *testing.T) {
	type old struct{ A, B int }
	data, err := cborcodec.Codec[*old]{}.Append(nil, &old{1, 300})
	require.NoError(t, err)
	require.Equal(t, "\xa2\x61A\x01\x61B\x19\x01\x2c", string(data))

	type renamed struct{ C, A int }
	got, err := cborcodec.Codec[renamed]{}.Decode(data)
	require.NoError(t, err)
	require.Equal(t, renamed{A: 1}, got)
	_, err = cborcodec.Codec[struct{ C int }]{}.Decode(data)
	require.ErrorContains(t, err, "none of the fields of the target type")
	_, err = cborcodec.Codec[struct{ B int8 }]{}.Decode(data)
	require.ErrorContains(t, err, "B: cannot decode")
}

func TestIdentity(t *testing.T) {
	c, id, err := codec.For[redacted](&cborcodec.Codec[redacted]{})
	require.NoError(t, err)
	require.EqualValues(t, 6, id)
	require.NotZero(t, codec.Fingerprint(c))
	require.Zero(t, codec.Fingerprint[int64](cborcodec.Codec[int64]{}))

	type custom struct{ cborcodec.Codec[redacted] }
	c, id, err = codec.For[redacted](custom{})
	require.NoError(t, err)
	require.GreaterOrEqual(t, id, codec.MinCustomID)
	require.Zero(t, codec.Fingerprint(c))
}

func FuzzDecode(f *testing.F) {
	type value struct {
		A map[any]*any
		B [2]byte
		C []*value
		D time.Time
		E *big.Int
		F fmt.Stringer
	}
	var c cborcodec.Codec[value]
	seed, err := c.Append(nil, value{A: map[any]*any{1: new(any)}, C: []*value{{}}, E: big.NewInt(1), F: time.Hour})
	require.NoError(f, err)
	f.Add(seed)
	f.Fuzz(func(t *testing.T, data []byte) {
		require.NotPanics(t, func() { _, _ = c.Decode(data) })
	})
}

func TestNestingLimit(t *testing.T) {
	type node struct{ Next *node }
	chain := func(length int) (head *node) {
		for range length {
			head = &node{head}
		}
		return head
	}
	require.NoError(t, encodeError(chain(1000)))
	require.ErrorContains(t, encodeError(chain(6000)), "nested more than 10000 levels deep")
}
