package raw_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/raw"
)

type user struct{ Name string }

// caches returns caches of one name on nodes that see each other: one that a program made, and one of a tool.
func caches[V any](t *testing.T, codec peercache.Codec[V]) (*peercache.Cache[V], *peercache.Cache[raw.Value]) {
	c := peercachetest.NewCluster(t, 2, nil)
	made, err := peercache.New(c.Nodes[0], "things", peercache.Options[V]{Codec: codec})
	require.NoError(t, err)
	tool, err := peercache.New(c.Nodes[1], "things", peercache.Options[raw.Value]{Codec: raw.Codec{}})
	require.NoError(t, err)
	return made, tool
}

// upper is a codec that a program gives.
type upper struct{}

func (upper) Append(dst []byte, s string) ([]byte, error) {
	return append(dst, strings.ToUpper(s)...), nil
}
func (upper) Decode(data []byte) (string, error) { return strings.ToLower(string(data)), nil }

func TestReadsAndWritesEveryCodec(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		check(t, nil, user{"Ada"}, "JSON", `{"Name":"Ada"}`)
		check(t, nil, "text", "a string", "text")
		check(t, nil, []byte("bytes"), "bytes", "bytes")
		check(t, nil, time.Unix(5, 0).UTC(), "MarshalBinary (3)", "")
		check(t, upper{}, "shout", "a custom Codec (", "SHOUT")
	})
}

func check[V any](t *testing.T, codec peercache.Codec[V], value V, name, data string) {
	t.Helper()
	ctx := t.Context()
	made, tool := caches(t, codec)
	for i := range 20 { // some on each node
		key, copied := fmt.Sprint(i), fmt.Sprint("copy ", i)
		require.NoError(t, made.Set(ctx, key, value))
		got, err := tool.Get(ctx, key)
		require.NoError(t, err)
		require.Contains(t, got.Codec, name)
		if data != "" {
			require.Equal(t, data, string(got.Data))
		}
		decoded, err := raw.Decode(got, codec)
		require.NoError(t, err)
		require.Equal(t, value, decoded)
		require.NoError(t, tool.Set(ctx, copied, got))
		again, err := made.Get(ctx, copied)
		require.NoError(t, err)
		require.Equal(t, value, again)
	}
}

func TestWhatAProgramMakesIsBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		made, tool := caches[[]byte](t, nil)
		require.NoError(t, tool.Set(t.Context(), "k", raw.Value{Data: []byte("v")}))
		v, err := made.Get(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, "v", string(v))
		got, err := tool.Get(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, "bytes: v", got.String())
		_, err = raw.Decode[user](got, nil)
		require.EqualError(t, err, "raw: decode: value was encoded as bytes, but this cache decodes JSON; use the same value type and Options.Codec on all members")
		_, err = raw.Decode[any](got, nil)
		require.ErrorContains(t, err, "need Options.Codec")
	})
}
