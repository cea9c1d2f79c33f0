package load

import (
	"context"
	"encoding/json"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// This file tests the near copy that a process keeps of the result of its own GetOrLoad function.

// A profile is a row with a slice and a map. It takes about 600 bytes.
type profile struct {
	ID       int64
	Name     string
	Email    string
	Bio      string
	Created  time.Time
	Roles    []string
	Settings map[string]string
}

func newProfile() profile {
	return profile{
		ID:       42,
		Name:     "Ada Lovelace",
		Email:    "ada@example.com",
		Bio:      strings.Repeat("Mathematician and writer. ", 13),
		Created:  time.Date(2020, 1, 2, 3, 4, 5, 0, time.UTC),
		Roles:    []string{"admin", "editor", "reviewer", "member"},
		Settings: map[string]string{"theme": "dark", "language": "en-GB", "zone": "Europe/London", "digest": "weekly"},
	}
}

// A profileCodec counts the values that it decodes.
type profileCodec struct{ decodes atomic.Int64 }

func (*profileCodec) Append(dst []byte, p profile) ([]byte, error) {
	data, err := json.Marshal(p)
	return append(dst, data...), err
}

func (c *profileCodec) Decode(data []byte) (p profile, err error) {
	c.decodes.Add(1)
	err = json.Unmarshal(data, &p)
	return p, err
}

// An ownCopies has 100 keys that member 0 has loaded, and of which it is not an owner.
type ownCopies struct {
	*testing.T
	caches []*peercache.Cache[profile]
	codec  profileCodec
	keys   []string
}

// withOwnCopies runs test with plain values, with tags, and with compressed values.
func withOwnCopies(t *testing.T, test func(*ownCopies)) {
	for _, kind := range []string{"plain", "tagged", "compressed"} {
		t.Run(kind, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				o := &ownCopies{T: t, keys: clustertest.KeysOf(c, 100, 1, 2)}
				opts := peercache.Options[profile]{TTL: time.Hour, Codec: &o.codec}
				if kind == "tagged" {
					opts.TagsFor = func(key string, _ profile) []string { return []string{key} }
				}
				o.caches = clustertest.NewCaches(t, c, opts)
				if kind == "compressed" {
					clustertest.InternalsOf(c.Nodes[0]).StartCompressing("things")
				}
				clustertest.WaitGracePeriod(c)
				for _, key := range o.keys {
					p, err := o.caches[0].GetOrLoad(t.Context(), key, func(context.Context) (profile, error) {
						p := newProfile()
						p.Bio = strings.Repeat(p.Bio, 4)
						return p, nil
					})
					require.NoError(t, err)
					p.Roles[0] = "changed by the caller"
				}
				test(o)
			})
		})
	}
}

func (o *ownCopies) requireNearHit(key string) {
	p, source, err := o.caches[0].GetWithSource(o.Context(), key)
	require.NoError(o, err)
	require.Equal(o, peercache.SourceNear, source)
	require.Equal(o, newProfile().Roles, p.Roles)
}

func TestOwnCopyIsDecodedByItsFirstHit(t *testing.T) {
	withOwnCopies(t, func(o *ownCopies) {
		require.Zero(o, o.codec.decodes.Load())
		for range 3 {
			for _, key := range o.keys {
				o.requireNearHit(key)
			}
		}
		require.EqualValues(o, len(o.keys), o.codec.decodes.Load())
	})
}

func TestOwnCopyIsInvalidated(t *testing.T) {
	withOwnCopies(t, func(o *ownCopies) {
		ctx := o.Context()
		writer := o.caches[2]
		removals := []func(key string) error{
			func(key string) error { return writer.Delete(ctx, key) },
			func(string) error { return writer.Clear(ctx) },
		}
		if writer.Options().TagsFor != nil {
			removals[0] = func(key string) error { return writer.DeleteTag(ctx, key) }
		}
		require.NoError(o, writer.Set(ctx, o.keys[0], profile{ID: 7}))
		p, err := o.caches[0].Get(ctx, o.keys[0])
		require.NoError(o, err)
		require.EqualValues(o, 7, p.ID)

		for i, remove := range removals {
			encoded := o.keys[10+i]
			decoded := o.keys[20+i]
			o.requireNearHit(decoded)
			for _, key := range []string{encoded, decoded} {
				require.NoError(o, remove(key))
				_, err := o.caches[0].Get(ctx, key)
				require.ErrorIs(o, err, peercache.ErrNotFound)
			}
		}
	})
}
