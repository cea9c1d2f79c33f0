package node

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/big"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
	_ "time/tzdata"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

// This file defines the values in the golden snapshots. The types and values must not
// change, because released builds have stored them. The file uses only the public API,
// so that it also compiles in the tree of a release.

type goldenRole int

var goldenRoles = []string{"guest", "member", "admin"}

func (r goldenRole) MarshalText() ([]byte, error) { return []byte(goldenRoles[r]), nil }

func (r *goldenRole) UnmarshalText(text []byte) error {
	i := slices.Index(goldenRoles, string(text))
	if i < 0 {
		return errors.New("unknown role")
	}
	*r = goldenRole(i)
	return nil
}

type goldenModel struct {
	ID        uint
	CreatedAt time.Time
	DeletedAt sql.NullTime
}

type goldenUser struct {
	goldenModel
	UUID     [16]byte
	Name     string
	Nickname sql.NullString
	Role     goldenRole
	Balance  *big.Int
	Score    float64
	Timeout  time.Duration
	Address  netip.Addr
	Homepage *url.URL
	Avatar   []byte
	Groups   []string
	Limits   map[string]int
	Settings json.RawMessage
	Manager  *goldenUser
	password string
}

type goldenSession struct {
	UserID int64
	Values map[string]any
}

func newGoldenUser(id uint) goldenUser {
	paris, err := time.LoadLocation("Europe/Paris")
	if err != nil {
		panic(err)
	}
	return goldenUser{
		goldenModel: goldenModel{id, time.Date(2024, 7, 1, 12, 30, 0, 123, paris), sql.NullTime{}},
		UUID:        [16]byte{0: 0xf4, 15: byte(id)},
		Name:        fmt.Sprint("Zoë ", id),
		Nickname:    sql.NullString{Valid: true},
		Role:        2,
		Balance:     new(big.Int).Lsh(big.NewInt(-3), 100),
		Score:       0.1,
		Timeout:     90 * time.Second,
		Address:     netip.MustParseAddr("2001:db8::1"),
		Homepage:    &url.URL{Scheme: "https", Host: "example.com", Path: "/a b", RawQuery: "q=1"},
		Avatar:      []byte{0, 0xff},
		Groups:      []string{},
		Limits:      map[string]int{"uploads": -1},
		Settings:    json.RawMessage(`{"theme": "dark"}`),
		Manager:     &goldenUser{Name: "Ada"},
		password:    "hash",
	}
}

func newGoldenSession() goldenSession {
	raw := json.RawMessage(`{"cart":[1,2]}`)
	values := make(map[string]any)
	for i, v := range []any{
		nil, true, "text", 1, int8(-2), int16(3), int32(4), int64(math.MinInt64), uint(5), uint8(6), uint16(7),
		uint32(8), uint64(math.MaxUint64), float32(0.5), 0.25, json.Number("1e3"),
		raw, &raw, []json.RawMessage{raw}, map[string]json.RawMessage{"k": raw},
		time.Date(2025, 1, 2, 3, 4, 5, 0, time.UTC), time.Minute, *big.NewInt(9), big.NewInt(10),
		[]byte{1}, [16]byte{2}, []any{int64(1), "a"}, []string{"b"}, map[string]any{"c": 1.5},
		map[string]string{"d": "e"}, url.Values{"f": {"g"}}, netip.MustParseAddr("192.0.2.1"),
		netip.MustParseAddrPort("192.0.2.1:80"), netip.MustParsePrefix("192.0.2.0/24"),
	} {
		values[fmt.Sprint("v", i)] = v
	}
	return goldenSession{42, values}
}

// A goldenCache is a cache with fixed contents.
type goldenCache struct {
	fill, require func(*testing.T, *peercache.Node)
}

// newGoldenCache returns a cache that holds each value twice: written, and loaded. A
// loaded value may be compressed, and is found only if its fingerprint still matches.
func newGoldenCache[V any](name string, values ...V) goldenCache {
	each := func(f func(t *testing.T, c *peercache.Cache[V], i int, v V)) func(*testing.T, *peercache.Node) {
		return func(t *testing.T, n *peercache.Node) {
			c, err := peercache.New(n, name, peercache.Options[V]{})
			require.NoError(t, err)
			for i, v := range values {
				f(t, c, i, v)
			}
		}
	}
	return goldenCache{
		fill: each(func(t *testing.T, c *peercache.Cache[V], i int, v V) {
			require.NoError(t, c.Set(t.Context(), fmt.Sprint("written", i), v))
			_, err := c.GetOrLoad(t.Context(), fmt.Sprint("loaded", i), func(context.Context) (V, error) {
				return v, nil
			})
			require.NoError(t, err)
		}),
		require: each(func(t *testing.T, c *peercache.Cache[V], i int, want V) {
			for _, key := range []string{fmt.Sprint("written", i), fmt.Sprint("loaded", i)} {
				got, found, err := c.Lookup(t.Context(), key)
				require.NoError(t, err, "%s %s", name, key)
				require.True(t, found, "%s %s", name, key)
				require.Equal(t, want, got, "%s %s", name, key)
			}
		}),
	}
}

func goldenCaches() []goldenCache {
	users := make([]goldenUser, 300) // enough for a table of phrases
	for i := range users {
		users[i] = newGoldenUser(uint(i))
	}
	return []goldenCache{
		newGoldenCache("users", users...),
		newGoldenCache("pointers", &users[0], nil),
		newGoldenCache("pages", users[:100], nil),
		newGoldenCache("sessions", newGoldenSession()),
		newGoldenCache("documents", map[string]any{"body": json.RawMessage("[]")}),
		newGoldenCache("messages", json.RawMessage(`{"a":1}`)),
		newGoldenCache("counters", int64(0), math.MinInt64),
		newGoldenCache("roles", goldenRole(1)),
		newGoldenCache("flags", true, false),
		newGoldenCache("texts", "", "a\x00\xff", strings.Repeat("compressible ", 1000)),
		newGoldenCache("bytes", []byte{1, 2, 3}),
	}
}

func withSecretAndConsensus(_ int, cfg *peercache.Config) {
	cfg.Secret = "the secret of the golden snapshots"
	cfg.Consensus = consensus.New(consensus.Options{MinMembers: 1})
}

// startInDir starts a cluster of one node that has the given SnapshotDir.
func startInDir(t *testing.T, dir string) *peercachetest.Cluster {
	return peercachetest.NewCluster(t, 1, withSecretAndConsensus, func(_ int, cfg *peercache.Config) {
		cfg.SnapshotDir = dir
	})
}

// startWithValues is like startInDir, and fills the golden caches.
func startWithValues(t *testing.T, dir string) *peercachetest.Cluster {
	cluster := startInDir(t, dir)
	for _, c := range goldenCaches() {
		c.fill(t, cluster.Nodes[0])
	}
	return cluster
}

// backUpValues returns a backup of the golden caches.
func backUpValues(t *testing.T) []byte {
	var file bytes.Buffer
	_, err := startWithValues(t, "").Nodes[0].Snapshot(t.Context(), &file, snapshot.Options{Scope: snapshot.Cluster})
	require.NoError(t, err)
	return file.Bytes()
}

const firstNodeSnapshot = "snapshot-000001.pcs"

// shutDownWithValues returns the snapshot that a node with the golden caches writes
// when it shuts down.
func shutDownWithValues(t *testing.T) []byte {
	dir := t.TempDir()
	startWithValues(t, dir).Shutdown(0)
	data, err := os.ReadFile(filepath.Join(dir, firstNodeSnapshot))
	require.NoError(t, err)
	return data
}
