package cborcodec_test

import (
	"context"
	"fmt"
	"log"
	"math"
	"math/big"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/codec/cborcodec"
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
		Dropped int    `cbor:"-"`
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

func TestLossyValuesAreRejected(t *testing.T) {
	type account struct {
		Limit any
		notes string
	}
	require.ErrorContains(t, encodeError(account{notes: "new"}), "account.notes: CBOR would change the value")
	require.ErrorContains(t, encodeError(account{Limit: 1}), "account.Limit: CBOR would change the value")
	require.ErrorContains(t, encodeError(account{Limit: func() {}}), "account.Limit: cannot be encoded as CBOR")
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
