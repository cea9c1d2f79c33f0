package peercache

import (
	"context"
	"crypto/tls"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestConfigDefaults(t *testing.T) {
	hostname, err := os.Hostname()
	require.NoError(t, err)

	c, err := Config{}.withDefaults()
	require.NoError(t, err)
	require.Equal(t, hostname, c.Name)
	require.Equal(t, "/_peercache/", c.Path)
	require.Equal(t, 1, c.Weight)
	require.Equal(t, 2, c.ReplicationFactor)
	require.Equal(t, 16<<20, c.MaxValueBytes)
	require.Equal(t, Heartbeat{Interval: 200 * time.Millisecond, Timeout: 2 * time.Second}, c.Heartbeat)
	require.Nil(t, c.TLS)

	c, err = Config{Heartbeat: Heartbeat{Interval: time.Second}}.withDefaults()
	require.NoError(t, err)
	require.Equal(t, 10*time.Second, c.Heartbeat.Timeout, "Timeout defaults to ten intervals if that exceeds 2s")
	c, err = Config{Heartbeat: Heartbeat{Timeout: time.Second}}.withDefaults()
	require.NoError(t, err)
	require.Equal(t, Heartbeat{Interval: 200 * time.Millisecond, Timeout: time.Second}, c.Heartbeat)
}

func TestConfigValidation(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	discover := func(context.Context) ([]string, error) { return nil, nil }
	long := strings.Repeat("x", 300)
	const listen = "127.0.0.1:0"

	for _, tt := range []struct {
		is    string
		tt    Config
		fault string // prefix of the expected problem, or "" if the Config is valid
	}{
		{"listen twice", Config{Listen: listen, Listener: listener}, "Listen: cannot be set together with Listener"},
		{"listen without a port", Config{Listen: "127.0.0.1"}, "Listen: address 127.0.0.1: missing port in address"},
		{"listen on an unknown port name", Config{Listen: ":cache-port"}, `Listen: invalid port "cache-port"`},
		{"listen on a port too high", Config{Listen: ":65536"}, `Listen: invalid port "65536"`},
		{"listen on a named port", Config{Listen: ":http"}, ""},

		{"advertise without a port", Config{Listen: listen, Advertise: "a"},
			"Advertise: address a: missing port in address"},
		{"advertise no host", Config{Listen: listen, Advertise: ":7600"}, "Advertise: address :7600: no host"},
		{"advertise port 0", Config{Listen: listen, Advertise: "a:0"}, `Advertise: address a:0: invalid port "0"`},
		{"advertise a named port", Config{Listen: listen, Advertise: "a:http"},
			`Advertise: address a:http: invalid port "http"`},
		{"advertise any address", Config{Listen: listen, Advertise: "0.0.0.0:7600"},
			"Advertise: address 0.0.0.0:7600: wildcard address"},
		{"advertise any IPv6 address", Config{Listen: listen, Advertise: "[::]:7600"},
			"Advertise: address [::]:7600: wildcard address"},
		{"advertise an IPv4-mapped wildcard", Config{Listen: listen, Advertise: "[::ffff:0.0.0.0]:7600"},
			"Advertise: address [::ffff:0.0.0.0]:7600: wildcard address"},
		{"advertise a multicast address", Config{Listen: listen, Advertise: "224.0.0.1:7600"},
			"Advertise: address 224.0.0.1:7600: multicast or broadcast address"},
		{"advertise an IPv6 multicast address", Config{Listen: listen, Advertise: "[ff02::1]:7600"},
			"Advertise: address [ff02::1]:7600: multicast or broadcast address"},
		{"advertise the broadcast address", Config{Listen: listen, Advertise: "255.255.255.255:7600"},
			"Advertise: address 255.255.255.255:7600: multicast or broadcast address"},
		{"advertise a link-local address without a zone", Config{Listen: listen, Advertise: "[fe80::1]:7600"},
			"Advertise: address [fe80::1]:7600: link-local address"},
		{"advertise a link-local address with a zone", Config{Listen: listen, Advertise: "[fe80::1%eth0]:7600"}, ""},
		{"advertise two lines", Config{Listen: listen, Advertise: "a\r\nb:7600"},
			`Advertise: address "a\r\nb:7600": invalid host`},
		{"advertise an oversized address", Config{Listen: listen, Advertise: long + ":7600"},
			`Advertise: address "xxxxxxxxxxxxxxxxxxxx"...: ` +
				`305 bytes is too long for a host (maximum 253 bytes) and a port`},
		{"advertise too long a host", Config{Listen: listen, Advertise: long[:254] + ":1"},
			`Advertise: address "xxxxxxxxxxxxxxxxxxxx"...: host is 254 bytes long, maximum is 253`},
		{"advertise a long host", Config{Listen: listen, Advertise: long[:253] + ":65535"}, ""},
		{"join too long a host", Config{Listen: listen, Join: []string{"a:1", long[:254] + ":1"}},
			`Join[1]: address "xxxxxxxxxxxxxxxxxxxx"...: host is 254 bytes long, maximum is 253`},
		{"join a long host", Config{Listen: listen, Join: []string{long[:253] + ":65535"}}, ""},
		{"advertise a name", Config{Listen: listen, Advertise: "a.example:7600"}, ""},
		{"advertise IPv6", Config{Listen: listen, Advertise: "[2001:db8::1]:7600"}, ""},

		{"a long name", Config{Name: strings.Repeat("x", 128)}, ""},
		{"too long a name", Config{Name: strings.Repeat("x", 129)}, "Name: 129 bytes exceeds the limit of 128"},
		{"a long zone", Config{Zone: strings.Repeat("x", 64)}, ""},
		{"too long a zone", Config{Zone: strings.Repeat("x", 65)}, "Zone: 65 bytes exceeds the limit of 64"},

		{"path without a leading slash", Config{Path: "cache/"}, `Path: "cache/" does not begin and end with a slash`},
		{"path without a trailing slash", Config{Path: "/cache"}, `Path: "/cache" does not begin and end with a slash`},
		{"path with a space", Config{Path: "/a b/"}, `Path: "/a b/" has a character that needs escaping`},
		{"path with a query", Config{Path: "/a?b/"}, `Path: "/a?b/" has a character that needs escaping`},
		{"path with two lines", Config{Path: "/a\r\nb/"}, `Path: "/a\r\nb/" has a character that needs escaping`},
		{"path with a control character", Config{Path: "/a\x01/"},
			`Path: "/a\x01/" has a character that needs escaping`},
		{"non-ASCII path", Config{Path: "/ä/"}, `Path: "/ä/" has a character that needs escaping`},
		{"path that is a pattern", Config{Path: "/{a}/"}, `Path: "/{a}/" has a character that needs escaping`},
		{"path that a mux redirects", Config{Path: "/a//b/"}, `Path: "/a//b/" is not a clean path`},
		{"path with dots", Config{Path: "/a/../b/"}, `Path: "/a/../b/" is not a clean path`},
		{"path too long", Config{Path: "/" + long + "/"}, "Path: 302 bytes exceeds the limit of 255"},
		{"root path", Config{Path: "/"}, ""},
		{"path with several segments", Config{Path: "/cache/of-users_1.0/"}, ""},

		{"join without a port", Config{Listen: listen, Join: []string{"a:1", "b"}},
			"Join[1]: address b: missing port in address"},
		{"join without an address", Config{Join: []string{"a:1"}},
			"Listen: Join or Discover is set, but peers cannot reach this node; " +
				"set Listen, Listener, Advertise or Client"},
		{"discover without an address", Config{Discover: discover},
			"Listen: Join or Discover is set, but peers cannot reach this node"},
		{"a client that listens", Config{Client: true, Listen: listen, Join: []string{"a:1"}},
			"Client: a client accepts no connections; unset Listen, Listener and Advertise"},
		{"a client that advertises", Config{Client: true, Advertise: "b:1", Join: []string{"a:1"}},
			"Client: a client accepts no connections"},
		{"a client without seeds", Config{Client: true}, "Client: a client requires Join or Discover"},
		{"a client that joins", Config{Client: true, Join: []string{"a:1"}}, ""},
		{"a client that discovers", Config{Client: true, Discover: discover}, ""},
		{"a mounted node", Config{Advertise: "a:1", Join: []string{"b:1"}}, ""},

		{"weight below 0", Config{Weight: -1}, "Weight: -1 is not between 1 and 65536"},
		{"weight too large", Config{Weight: 65537}, "Weight: 65537 is not between 1 and 65536"},
		{"maximum weight", Config{Weight: 65536}, ""},
		{"negative replication factor", Config{ReplicationFactor: -1}, "ReplicationFactor: -1 is not between 1 and 16"},
		{"replication factor too large", Config{ReplicationFactor: 17},
			"ReplicationFactor: 17 is not between 1 and 16"},
		{"maximum replication factor", Config{ReplicationFactor: 16}, ""},
		{"memory below 0", Config{MaxBytes: -1}, "MaxBytes: -1 is less than 65536"},
		{"too little memory", Config{MaxBytes: 65535}, "MaxBytes: 65535 is less than 65536"},
		{"minimum memory", Config{MaxBytes: 65536}, ""},
		{"values below 0", Config{MaxValueBytes: -1}, "MaxValueBytes: -1 is not between 1 and 1073741824"},
		{"values too large", Config{MaxValueBytes: 1<<30 + 1},
			"MaxValueBytes: 1073741825 is not between 1 and 1073741824"},

		{"accepted secrets without a secret", Config{AcceptSecrets: []string{"secret"}},
			"AcceptSecrets: requires Secret"},
		{"an empty accepted secret", Config{Secret: "secret", AcceptSecrets: []string{"another", ""}},
			"AcceptSecrets[1]: empty"},
		{"a secret of one letter", Config{Secret: "s"}, "Secret: must be at least 4 bytes, got 1"},
		{"a short secret", Config{Secret: "abc"}, "Secret: must be at least 4 bytes, got 3"},
		{"a short non-ASCII secret", Config{Secret: "ä"}, "Secret: must be at least 4 bytes, got 2"},
		{"the shortest secret", Config{Secret: "abcd"}, ""},
		{"a short accepted secret", Config{Secret: "secret", AcceptSecrets: []string{"another", "xyz"}},
			"AcceptSecrets[1]: must be at least 4 bytes, got 3"},
		{"TLS without a certificate", Config{Listen: listen, TLS: &tls.Config{}},
			"TLS: no server certificate for incoming connections"},
		{"a client's TLS without a certificate", Config{Client: true, Join: []string{"a:1"}, TLS: &tls.Config{}}, ""},

		{"snapshots without a directory", Config{SnapshotEvery: time.Minute}, "SnapshotEvery: requires SnapshotDir"},
		{"snapshot interval too short", Config{SnapshotDir: "d", SnapshotEvery: time.Millisecond},
			"SnapshotEvery: 1ms is less than 1s"},
		{"snapshots of a client", Config{SnapshotDir: "d", Client: true, Join: []string{"a:1"}},
			"SnapshotDir: cannot be set on a client, which stores no data"},
		{"snapshot only at shutdown", Config{SnapshotDir: "d"}, ""},

		{"interval below 0", Config{Heartbeat: Heartbeat{Interval: -time.Second}},
			"Heartbeat.Interval: -1s is not between 10ms and 1m0s"},
		{"interval too short", Config{Heartbeat: Heartbeat{Interval: 9 * time.Millisecond}},
			"Heartbeat.Interval: 9ms is not between 10ms and 1m0s"},
		{"interval too long", Config{Heartbeat: Heartbeat{Interval: 1 << 62}}, "Heartbeat.Interval: "},
		{"timeout below 0", Config{Heartbeat: Heartbeat{Timeout: -1}},
			"Heartbeat.Timeout: -1ns is not between five intervals (1s) and 1h0m0s"},
		{"timeout too short", Config{Heartbeat: Heartbeat{Interval: time.Second, Timeout: 4 * time.Second}},
			"Heartbeat.Timeout: 4s is not between five intervals (5s) and 1h0m0s"},
		{"timeout too long", Config{Heartbeat: Heartbeat{Timeout: 2 * time.Hour}},
			"Heartbeat.Timeout: 2h0m0s is not between"},
	} {
		t.Run(tt.is, func(t *testing.T) {
			_, err := tt.tt.withDefaults()
			if tt.fault == "" {
				require.NoError(t, err)
				return
			}
			var bad *ConfigError
			require.ErrorAs(t, err, &bad)
			require.Len(t, bad.Problems, 1, "%q", bad.Problems)
			require.True(t, strings.HasPrefix(bad.Problems[0], tt.fault), "%s", bad.Problems[0])
		})
	}
}
