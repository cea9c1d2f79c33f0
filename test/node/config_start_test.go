package node

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
	"github.com/peercache/peercache/status"
)

func TestConfigErrorListsAllProblems(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	n, err := peercache.Start(context.Background(), peercache.Config{
		Listen: "nowhere", Listener: listener, Advertise: ":1", Path: "x", Client: true, Join: []string{"y"},
		Zone: strings.Repeat("z", 65), Weight: -1, ReplicationFactor: -2, MaxBytes: 3, MaxValueBytes: -4,
		AcceptSecrets: []string{"do-not-print"}, Heartbeat: peercache.Heartbeat{Interval: -5},
	})
	require.Nil(t, n)
	var bad *peercache.ConfigError
	require.ErrorAs(t, err, &bad)
	var fields []string
	for _, fault := range bad.Problems {
		field, _, ok := strings.Cut(fault, ": ")
		require.True(t, ok, fault)
		fields = append(fields, field)
		require.Contains(t, err.Error(), fault)
	}
	require.Equal(t, []string{
		"Listen",
		"Listen",
		"Advertise",
		"Join[0]",
		"Client",
		"Path",
		"Zone",
		"Weight",
		"ReplicationFactor",
		"MaxBytes",
		"MaxValueBytes",
		"AcceptSecrets",
		"Heartbeat.Interval",
	}, fields)
	require.True(t, strings.HasPrefix(err.Error(), "peercache: invalid Config: "), err.Error())
	require.NotContains(t, err.Error(), "do-not-print")
	require.ErrorIs(t, listener.Close(), net.ErrClosed, "Start must close the listener even if it fails")
}

func TestLongNameZoneAndAddressFitNodeMeta(t *testing.T) {
	cfg := peercache.Config{
		Listen: "127.0.0.1:0", Name: strings.Repeat("n", 128), Zone: strings.Repeat("z", 64),
		Advertise: strings.Repeat("a", 150) + ":7600",
	}
	n, err := peercache.Start(context.Background(), cfg)
	require.NoError(t, err, "a maximal Name and Zone must fit with a long address")
	require.NoError(t, n.Close())
}

func TestStartOnTCPWithCanceledContext(t *testing.T) {
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	_, err := peercache.Start(ended, peercache.Config{Listen: "127.0.0.1:0"})
	require.ErrorIs(t, err, context.Canceled)
}

// secrets returns a Config that has secrets, and the substrings that must never
// appear when it is printed.
func secrets() (peercache.Config, []string) {
	config := peercache.Config{
		Name:          "n",
		Secret:        "s3cret-one",
		AcceptSecrets: []string{"s3cret-two", "s3cret-three"},
	}
	return config, []string{"s3cret"}
}

func TestSecretsAreNeverPrinted(t *testing.T) {
	cfg, words := secrets()
	type outer struct {
		Config  peercache.Config
		Pointer *peercache.Config
	}
	type inner struct {
		node   *peercache.Node
		config func() peercache.Config
	}
	hide := func() peercache.Config { return cfg }
	node := clustertest.StartNode(t, cfg)
	var out strings.Builder
	for _, v := range []any{
		cfg, &cfg, outer{cfg, &cfg}, []peercache.Config{cfg}, map[string]peercache.Config{"c": cfg}, any(cfg),
		node, []*peercache.Node{node}, struct{ Node *peercache.Node }{node}, node.Stats(), node.Members(),
	} {
		for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%x", "%d"} {
			fmt.Fprintf(&out, verb+"\n", v)
		}
		fmt.Fprintln(&out, v)
		for _, h := range []slog.Handler{slog.NewTextHandler(&out, nil), slog.NewJSONHandler(&out, nil)} {
			slog.New(h).Error("m", "v", v, slog.Group("g", "v", v))
		}
		b, err := json.Marshal(v)
		fmt.Fprintf(&out, "%s %v\n", b, err)
		b, err = json.MarshalIndent(v, "", " ")
		fmt.Fprintf(&out, "%s %v\n", b, err)
	}
	// Stop the node first, because fmt reads its fields without locking below.
	require.NoError(t, node.Close())
	for _, v := range []any{inner{node, hide}, &inner{node, hide}, []inner{{node, hide}}, *node} {
		for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%x", "%d"} {
			fmt.Fprintf(&out, verb+"\n", v)
		}
		slog.New(slog.NewTextHandler(&out, nil)).Error("m", "v", v)
	}
	// print the Node by value, bypassing its Format method
	for _, verb := range []string{"%v", "%+v", "%#v", "%x"} {
		fmt.Fprintf(&out, verb+"\n", reflect.ValueOf(node).Elem())
	}
	for _, word := range words {
		require.NotContains(t, out.String(), word)
		require.NotContains(t, out.String(), fmt.Sprintf("%x", word), "in hexadecimal")
	}
	require.Contains(t, fmt.Sprintf("%#v", cfg), "Secret:set")
	require.Contains(t, peercache.Config{}.String(), "Secret:none")
}

// Start accepts a secret that is short enough to be guessed, but logs a
// warning.
func TestShortSecretsLogWarning(t *testing.T) {
	const long = "sixteen bytes at"
	for _, c := range []struct {
		secret string
		accept []string
		fields string // fields named in the warning, or "" for no warning
	}{
		{"", nil, ""},
		{long, nil, ""},
		{long, []string{long + "b", long + "c"}, ""},
		{long[:15], nil, "[Secret]"},
		{"abcd", []string{long, "efgh"}, "[Secret AcceptSecrets[1]]"},
		{long, []string{"efgh"}, "[AcceptSecrets[0]]"},
	} {
		var logs clustertest.LogRecorder
		cfg := peercache.Config{Secret: c.secret, AcceptSecrets: c.accept, Logger: logs.Logger()}
		clustertest.StartNode(t, cfg).Close()
		warnings := logs.Matching("secret is too short")
		if c.fields == "" {
			require.Empty(t, warnings)
			continue
		}
		require.Len(t, warnings, 1)
		require.Contains(t, warnings[0], c.fields)
		require.NotContains(t, warnings[0], "abcd")
		require.NotContains(t, warnings[0], "efgh")
	}
}

// New rejects invalid or contradictory options with an error that names the
// field and the offending values.
func TestOptionsValidation(t *testing.T) {
	node := clustertest.StartNode(t, peercache.Config{MaxBytes: 1 << 20})
	client := clustertest.StartNode(t, peercache.Config{Client: true, Join: []string{"127.0.0.1:1"}, MaxBytes: 1 << 20})
	type options = peercache.Options[string]
	load := func(context.Context, string) (string, error) { return "", nil }
	loadMany := func(context.Context, []string) (map[string]string, error) { return nil, nil }
	ttlFor := func(string, string) time.Duration { return time.Hour }
	const s, m = time.Second, time.Minute
	for i, c := range []struct {
		o     options
		fault string // expected problem, or "" if the options are valid
	}{
		{options{TTL: s, NearTTL: m}, "NearTTL: 1m0s exceeds TTL (1s)"},
		{options{TTL: m, NearTTL: m + 1}, "NearTTL: 1m0.000000001s exceeds TTL (1m0s)"},
		{options{TTL: m, NearTTL: m}, ""},
		{options{NearTTL: m}, ""}, // without a TTL, any NearTTL is valid
		{options{TTL: s, NearTTL: m, Load: load, LoadTTL: ttlFor}, ""},

		{options{NegativeTTL: s, LoadTTL: ttlFor}, ""}, // they apply to GetOrLoad
		{options{LoadManyMax: 5}, "LoadManyMax: 5 requires LoadMany"},
		{options{LoadManyMax: 5, Load: load}, "LoadManyMax: 5 requires LoadMany"},
		{options{LoadManyMax: 5, LoadMany: loadMany}, ""},
		{options{LoadManyMax: -5, LoadMany: loadMany}, "LoadManyMax: -5 is negative"},

		{options{MaxBytes: 1<<20 + 1}, "MaxBytes: 1048577 exceeds Config.MaxBytes (1048576)"},
		{options{MaxBytes: 1 << 20}, ""},
		{options{MaxBytes: -1}, "MaxBytes: -1 is negative"},
		{options{MinBytes: -1}, "MinBytes: -1 is negative"},
		{options{MinBytes: 2 << 10, MaxBytes: 1 << 10}, "MinBytes: 2048 exceeds MaxBytes (1024)"},
		{options{MinBytes: 2 << 20}, ""}, // the member scales it down
	} {
		_, err := peercache.New(node, fmt.Sprint("cache-", i), c.o)
		if c.fault == "" {
			require.NoError(t, err)
			continue
		}
		require.EqualError(t, err, fmt.Sprintf(`peercache: New "cache-%d": invalid Options: %s`, i, c.fault))
		var bad *peercache.ConfigError
		require.ErrorAs(t, err, &bad)
		require.Equal(t, []string{c.fault}, bad.Problems)
	}

	_, err := peercache.New(client, "c", options{MaxBytes: 1 << 30})
	require.NoError(t, err, "a client's MaxBytes does not limit the cache")
	require.NoError(t, node.SetMaxBytes(2<<20))
	_, err = peercache.New(node, "more", options{MaxBytes: 2 << 20})
	require.NoError(t, err)
	require.NoError(t, node.SetMaxBytes(1<<20), "the node's limit may drop below a cache's limit")

	_, err = peercache.New(
		node,
		"all",
		options{TTL: -s, NegativeTTL: -s, NearTTL: -s, LoadManyMax: 1, MaxBytes: 1 << 40, Errors: []error{nil}},
	)
	var bad *peercache.ConfigError
	require.ErrorAs(t, err, &bad)
	require.Len(t, bad.Problems, 6, "%q", bad.Problems)
}

func TestStartCopiesConfig(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ca := clustertest.NewAuthority(t)
		nw := peercachetest.NewNetwork()
		cfg := clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{
			Join: []string{
				"10.0.0.2:7600",
			},
			Secret:        "secret a",
			AcceptSecrets: []string{"secret b"},
			TLS:           ca.Mutual(t, "10.0.0.1"),
		})
		cfg.TLS.NextProtos = []string{"h2", "mine"}
		before := cfg
		n := clustertest.StartNode(t, cfg)

		require.Equal(t, []string{"h2", "mine"}, cfg.TLS.NextProtos)
		require.Same(t, before.TLS, cfg.TLS)
		require.Equal(t, before.Join, cfg.Join)
		require.Empty(t, cfg.Name+cfg.Path)
		require.Zero(t, cfg.Weight+cfg.ReplicationFactor+cfg.MaxValueBytes)
		require.Nil(t, cfg.Logger)

		// Changing the Config after Start must not affect the node.
		cfg.Join[0] = "10.0.0.3:7600"
		cfg.AcceptSecrets[0] = "secret c"
		cfg.TLS.Certificates = nil
		cfg.TLS.RootCAs = nil
		n.Rediscover()
		synctest.Wait()
		require.Equal(t, "10.0.0.2:7600", n.Stats().Seeds[0].Addr)
		other := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.2:7600", peercache.Config{
			Join: []string{
				"10.0.0.1:7600",
			},
			Secret:        "secret b",
			AcceptSecrets: []string{"secret a"},
			TLS:           ca.Mutual(t, "10.0.0.2"),
		}))
		clustertest.WaitAgreed(t, n, other)
	})
}

// A template such as [$(POD_IP)]:7600 also puts IPv4 addresses in brackets.
func TestAddressesInBrackets(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		var nodes []*peercache.Node
		for _, ip := range []string{"10.0.0.1", "10.0.0.2", "fd00::3"} {
			addr := net.JoinHostPort(ip, "7600")
			n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, addr, peercache.Config{
				Advertise: "[" + ip + "]:7600",
				Join:      []string{"[10.0.0.1]:7600"},
			}))
			require.Equal(t, addr, n.Addr())
			nodes = append(nodes, n)
		}
		clustertest.WaitAgreed(t, nodes...)
	})
}

func TestStandaloneNode(t *testing.T) {
	checkLeaks := clustertest.GoroutineLeakCheck(t)
	n, err := peercache.Start(context.Background(), peercache.Config{})
	require.NoError(t, err)
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	require.NoError(t, n.WaitReady(ended), "a standalone node is ready immediately")
	require.Empty(t, n.Addr())

	self := n.Self()
	require.Equal(t, peercache.MemberActive, self.State)
	require.NotZero(t, self.Incarnation)
	require.Equal(t, []peercache.Member{self}, n.Members())
	require.Equal(t, []peercache.Member{self}, n.Owners("users", "42"))
	require.Equal(t, []peercache.Member{self}, n.Owners("", ""))

	s := n.Stats()
	require.Equal(t, peercache.MemberActive, s.State)
	require.Equal(t, ring.Shards, s.Shards)
	require.Equal(t, s.Shards, s.ShardsOwned)
	require.Equal(t, s.Shards, s.ShardsPrimary)
	require.Equal(t, s.Shards, s.ShardsSynced)
	require.Empty(t, s.Seeds)
	require.Empty(t, s.Peers)

	n.Rediscover() // has no effect on a standalone node
	require.NoError(t, n.Shutdown(context.Background()))
	require.NoError(t, n.Shutdown(ended))
	require.NoError(t, n.Close())
	require.NoError(t, n.Close())
	checkLeaks()
}

func TestStandaloneNodeRejectsConnections(t *testing.T) {
	n := clustertest.StartNode(t, peercache.Config{})
	w := clustertest.RequestUpgrade(n, "/_peercache/v1/connect", peer.UpgradeToken)
	require.Equal(t, 404, w.Code)
	require.Contains(t, w.Body.String(), "this node does not accept peer connections")
}

func TestSetMaxBytes(t *testing.T) {
	n := clustertest.StartNode(t, peercache.Config{})
	require.Equal(t, int64(256<<20), n.Stats().MaxBytes)
	require.ErrorContains(t, n.SetMaxBytes(65535), "peercache: SetMaxBytes: 65535 is less than 65536")
	require.Equal(t, int64(256<<20), n.Stats().MaxBytes)
	require.NoError(t, n.SetMaxBytes(65536))
	require.Equal(t, int64(65536), n.Stats().MaxBytes)
}

// A unixAddrListener is a listener that reports a non-TCP address, which peers
// cannot dial.
type unixAddrListener struct {
	net.Listener
	name string
}

func (l unixAddrListener) Addr() net.Addr { return &net.UnixAddr{Name: l.name, Net: "unix"} }

func TestListenerThatIsNotTCP(t *testing.T) {
	for _, c := range []struct{ name, advertise string }{
		{"/run/cache.sock", ""}, {"[::]:7600", ""}, {"/run/cache.sock", "cache.example:7600"},
	} {
		inner, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		n, err := peercache.Start(
			context.Background(),
			peercache.Config{Listener: unixAddrListener{inner, c.name}, Advertise: c.advertise},
		)
		if c.advertise != "" {
			require.NoError(t, err)
			require.Equal(t, c.advertise, n.Addr())
			require.NoError(t, n.Close())
			continue
		}
		var bad *peercache.ConfigError
		require.True(t, errors.As(err, &bad), "%v", err)
		require.Contains(t, bad.Problems[0], "Advertise: not set")
		require.Contains(t, bad.Problems[0], c.name)
		require.ErrorIs(t, inner.Close(), net.ErrClosed)
	}
}

func TestConfigStringNamesTheFields(t *testing.T) {
	var b bytes.Buffer
	slog.New(slog.NewTextHandler(&b, nil)).Info("starting", "config", peercache.Config{Listen: ":7600", Zone: "z"})
	require.Contains(t, b.String(), `Listen:\":7600\"`)
	require.Contains(t, b.String(), `Zone:\"z\"`)
}

// SetMaxBytes, New, Rediscover and Stats must not wait for the network, because
// programs call them while holding locks.
func TestReconfigurationDoesNotBlock(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := peercachetest.NewCluster(t, 3).Nodes[0]
		start := time.Now()
		require.NoError(t, n.SetMaxBytes(4<<20))
		clustertest.NewCache(t, n, peercache.Options[string]{})
		n.Rediscover()
		n.Stats()
		require.Zero(t, time.Since(start))
	})
}

func TestForgottenJoinWarnsOnce(t *testing.T) {
	for name, tc := range map[string]struct {
		members, warnings int
		hasSeeds          bool
	}{
		"alone":               {members: 1, warnings: 1},
		"contacted by a peer": {members: 2},
		"lists itself":        {members: 1, hasSeeds: true},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var logs clustertest.LogRecorder
				peercachetest.NewCluster(t, tc.members, func(i int, cfg *peercache.Config) {
					cfg.Secret = "sixteen bytes at"
					cfg.Logger = logs.Logger()
					if i == 0 && !tc.hasSeeds {
						cfg.Join = nil
					}
				})
				time.Sleep(2 * time.Minute)
				require.Len(t, logs.Matching("has no seeds"), tc.warnings)
			})
		})
	}
}

func TestListInOneJoinAddress(t *testing.T) {
	for list, remedy := range map[string]string{
		"a:7600,b:7600":                      "strings.Split",
		"a,b:7600":                           "strings.Split",
		strings.Repeat("10.0.0.1:7600,", 50): "strings.Split",
		"a:7600 b:7600":                      "strings.Fields",
	} {
		_, err := peercache.Start(t.Context(), peercache.Config{Client: true, Join: []string{list}})
		require.ErrorContains(t, err, remedy)
	}
}

func TestDurationWithoutUnit(t *testing.T) {
	node := clustertest.StartNode(t, peercache.Config{})
	for field := range reflect.TypeFor[peercache.Options[string]]().Fields() {
		if field.Type != reflect.TypeFor[time.Duration]() {
			continue
		}
		var opts peercache.Options[string]
		reflect.ValueOf(&opts).Elem().FieldByIndex(field.Index).SetInt(300)
		_, err := peercache.New(node, "c", opts)
		require.ErrorContains(t, err, field.Name+": 300ns is less than 1ms")
		require.ErrorContains(t, err, "300 * time.Second")
	}
	cache := clustertest.NewCache(t, node, peercache.Options[string]{TTL: time.Millisecond})
	require.NoError(t, cache.Set(t.Context(), "k", "v", peercache.WithTTL(300)))
}

func TestStartCopiesEvents(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var sets atomic.Int64
		events := &peercache.Events{Key: peercache.KeyEvents{Set: func(peercache.KeyEvent) { sets.Add(1) }}}
		node := clustertest.StartNode(t, peercache.Config{Events: events})
		*events = peercache.Events{}
		require.NoError(t, clustertest.NewCache(t, node, peercache.Options[string]{}).Set(t.Context(), "k", "v"))
		time.Sleep(time.Second)
		require.EqualValues(t, 1, sets.Load())
	})
}

func TestStatusPageMarksTTLOnSomeMembers(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		for i, ttl := range []time.Duration{0, 0, time.Minute} {
			clustertest.NewCache(t, c.Nodes[i], peercache.Options[string]{TTL: ttl})
		}
		total := c.Nodes[0].Report(t.Context(), report.Options{}).Caches[0]
		require.Len(t, total.Mismatches, 1)
		require.Equal(t, "1m0s", total.Options["TTL"])
		require.NotContains(t, total.Options, "IdleTTL")

		page := httptest.NewRecorder()
		request := httptest.NewRequest(http.MethodGet, "/", nil)
		request.Header.Set("Accept", "text/html")
		status.Handler(c.Nodes[0], status.Options{}).ServeHTTP(page, request)
		require.Contains(t, page.Body.String(), "TTL differs: unset on")
	})
}
