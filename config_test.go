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

	c, err := Config{}.complete()
	require.NoError(t, err)
	require.Equal(t, hostname, c.Name)
	require.Equal(t, "/_peercache/", c.Path)
	require.Equal(t, 1, c.Weight)
	require.Equal(t, 2, c.ReplicationFactor)
	require.Equal(t, int64(256<<20), c.MaxBytes)
	require.Equal(t, 16<<20, c.MaxValueBytes)
	require.Equal(t, Heartbeat{Interval: 200 * time.Millisecond, Timeout: 2 * time.Second}, c.Heartbeat)
	require.Nil(t, c.TLS)

	c, err = Config{Heartbeat: Heartbeat{Interval: time.Second}}.complete()
	require.NoError(t, err)
	require.Equal(t, 10*time.Second, c.Heartbeat.Timeout, "ten intervals where that is longer")
	c, err = Config{Heartbeat: Heartbeat{Timeout: time.Second}}.complete()
	require.NoError(t, err)
	require.Equal(t, Heartbeat{Interval: 200 * time.Millisecond, Timeout: time.Second}, c.Heartbeat)
}

func TestConfigFaults(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	discover := func(context.Context) ([]string, error) { return nil, nil }
	long := strings.Repeat("x", 300)
	const listen = "127.0.0.1:0"

	for _, c := range []struct {
		is    string
		c     Config
		fault string // empty: none
	}{
		{"listen twice", Config{Listen: listen, Listener: listener}, "Listen: given together with Listener"},
		{"listen without a port", Config{Listen: "127.0.0.1"}, "Listen: address 127.0.0.1: missing port in address"},
		{"listen on a port that is none", Config{Listen: ":cache-port"}, `Listen: bad port "cache-port"`},
		{"listen on a port too high", Config{Listen: ":65536"}, `Listen: bad port "65536"`},
		{"listen on a named port", Config{Listen: ":http"}, ""},

		{"advertise without a port", Config{Listen: listen, Advertise: "a"}, "Advertise: address a: missing port in address"},
		{"advertise no host", Config{Listen: listen, Advertise: ":7600"}, "Advertise: address :7600: no host"},
		{"advertise port 0", Config{Listen: listen, Advertise: "a:0"}, `Advertise: address a:0: bad port "0"`},
		{"advertise a named port", Config{Listen: listen, Advertise: "a:http"}, `Advertise: address a:http: bad port "http"`},
		{"advertise any address", Config{Listen: listen, Advertise: "0.0.0.0:7600"}, "Advertise: address 0.0.0.0:7600: wildcard address"},
		{"advertise any IPv6 address", Config{Listen: listen, Advertise: "[::]:7600"}, "Advertise: address [::]:7600: wildcard address"},
		{"advertise any address, in other words", Config{Listen: listen, Advertise: "[::ffff:0.0.0.0]:7600"}, "Advertise: address [::ffff:0.0.0.0]:7600: wildcard address"},
		{"advertise a group", Config{Listen: listen, Advertise: "224.0.0.1:7600"}, "Advertise: address 224.0.0.1:7600: multicast or broadcast address"},
		{"advertise an IPv6 group", Config{Listen: listen, Advertise: "[ff02::1]:7600"}, "Advertise: address [ff02::1]:7600: multicast or broadcast address"},
		{"advertise all hosts", Config{Listen: listen, Advertise: "255.255.255.255:7600"}, "Advertise: address 255.255.255.255:7600: multicast or broadcast address"},
		{"advertise an address of some link", Config{Listen: listen, Advertise: "[fe80::1]:7600"}, "Advertise: address [fe80::1]:7600: link-local address"},
		{"advertise an address of a link", Config{Listen: listen, Advertise: "[fe80::1%eth0]:7600"}, ""},
		{"advertise two lines", Config{Listen: listen, Advertise: "a\r\nb:7600"}, `Advertise: address "a\r\nb:7600": bad host`},
		{"advertise too much", Config{Listen: listen, Advertise: long + ":7600"}, `Advertise: address "xxxxxxxxxxxxxxxxxxxx"...: 305 bytes is too long for a host (maximum 253 bytes) and a port`},
		{"advertise too long a host", Config{Listen: listen, Advertise: long[:254] + ":1"}, `Advertise: address "xxxxxxxxxxxxxxxxxxxx"...: host is 254 bytes long, maximum is 253`},
		{"advertise a long host", Config{Listen: listen, Advertise: long[:253] + ":65535"}, ""},
		{"join too long a host", Config{Listen: listen, Join: []string{"a:1", long[:254] + ":1"}}, `Join[1]: address "xxxxxxxxxxxxxxxxxxxx"...: host is 254 bytes long, maximum is 253`},
		{"join a long host", Config{Listen: listen, Join: []string{long[:253] + ":65535"}}, ""},
		{"advertise a name", Config{Listen: listen, Advertise: "a.example:7600"}, ""},
		{"advertise IPv6", Config{Listen: listen, Advertise: "[2001:db8::1]:7600"}, ""},

		{"a long name", Config{Name: strings.Repeat("x", 128)}, ""},
		{"too long a name", Config{Name: strings.Repeat("x", 129)}, "Name: 129 bytes, at most 128 are possible"},
		{"a long zone", Config{Zone: strings.Repeat("x", 64)}, ""},
		{"too long a zone", Config{Zone: strings.Repeat("x", 65)}, "Zone: 65 bytes, at most 64 are possible"},

		{"path without a slash before", Config{Path: "cache/"}, `Path: "cache/" does not begin and end with a slash`},
		{"path without a slash behind", Config{Path: "/cache"}, `Path: "/cache" does not begin and end with a slash`},
		{"path with a space", Config{Path: "/a b/"}, `Path: "/a b/" has a character that needs escaping`},
		{"path with a query", Config{Path: "/a?b/"}, `Path: "/a?b/" has a character that needs escaping`},
		{"path with two lines", Config{Path: "/a\r\nb/"}, `Path: "/a\r\nb/" has a character that needs escaping`},
		{"path with a control character", Config{Path: "/a\x01/"}, `Path: "/a\x01/" has a character that needs escaping`},
		{"path of another alphabet", Config{Path: "/ä/"}, `Path: "/ä/" has a character that needs escaping`},
		{"path that is a pattern", Config{Path: "/{a}/"}, `Path: "/{a}/" has a character that needs escaping`},
		{"path that a mux redirects", Config{Path: "/a//b/"}, `Path: "/a//b/" is not a clean path`},
		{"path with dots", Config{Path: "/a/../b/"}, `Path: "/a/../b/" is not a clean path`},
		{"path too long", Config{Path: "/" + long + "/"}, "Path: 302 bytes, at most 255 are possible"},
		{"path of all", Config{Path: "/"}, ""},
		{"path of parts", Config{Path: "/cache/of-users_1.0/"}, ""},

		{"join without a port", Config{Listen: listen, Join: []string{"a:1", "b"}}, "Join[1]: address b: missing port in address"},
		{"join alone", Config{Join: []string{"a:1"}}, "Listen: Join or Discover given, but peers could not reach this node: give Listen, Listener or Advertise, or make it a Client"},
		{"discover alone", Config{Discover: discover}, "Listen: Join or Discover given, but peers could not reach this node"},
		{"a client that listens", Config{Client: true, Listen: listen, Join: []string{"a:1"}}, "Client: a Client is not reached by others: give no Listen, Listener or Advertise"},
		{"a client that advertises", Config{Client: true, Advertise: "b:1", Join: []string{"a:1"}}, "Client: a Client is not reached by others"},
		{"a client of nobody", Config{Client: true}, "Client: a Client needs Join or Discover"},
		{"a client that joins", Config{Client: true, Join: []string{"a:1"}}, ""},
		{"a client that discovers", Config{Client: true, Discover: discover}, ""},
		{"a mounted node", Config{Advertise: "a:1", Join: []string{"b:1"}}, ""},

		{"weight below 0", Config{Weight: -1}, "Weight: -1 is not between 1 and 65536"},
		{"weight too great", Config{Weight: 65537}, "Weight: 65537 is not between 1 and 65536"},
		{"greatest weight", Config{Weight: 65536}, ""},
		{"copies below 0", Config{ReplicationFactor: -1}, "Copies: -1 is not between 1 and 16"},
		{"too many copies", Config{ReplicationFactor: 17}, "Copies: 17 is not between 1 and 16"},
		{"most copies", Config{ReplicationFactor: 16}, ""},
		{"memory below 0", Config{MaxBytes: -1}, "MaxBytes: -1 is less than 65536"},
		{"too little memory", Config{MaxBytes: 65535}, "MaxBytes: 65535 is less than 65536"},
		{"least memory", Config{MaxBytes: 65536}, ""},
		{"values below 0", Config{MaxValueBytes: -1}, "MaxValueBytes: -1 is not between 1 and 1073741824"},
		{"values too large", Config{MaxValueBytes: 1<<30 + 1}, "MaxValueBytes: 1073741825 is not between 1 and 1073741824"},

		{"accepted secrets alone", Config{AcceptSecrets: []string{"secret"}}, "AcceptSecrets: given without Secret"},
		{"an empty accepted secret", Config{Secret: "secret", AcceptSecrets: []string{"another", ""}}, "AcceptSecrets[1]: empty"},
		{"a secret of one letter", Config{Secret: "s"}, "Secret: 1 bytes, at least 4 are needed"},
		{"a short secret", Config{Secret: "abc"}, "Secret: 3 bytes, at least 4 are needed"},
		{"a short secret of another alphabet", Config{Secret: "ä"}, "Secret: 2 bytes, at least 4 are needed"},
		{"the shortest secret", Config{Secret: "abcd"}, ""},
		{"a short accepted secret", Config{Secret: "secret", AcceptSecrets: []string{"another", "xyz"}}, "AcceptSecrets[1]: 3 bytes, at least 4 are needed"},
		{"TLS without a certificate", Config{Listen: listen, TLS: &tls.Config{}}, "TLS: no certificate to show to peers that connect"},
		{"a client's TLS without a certificate", Config{Client: true, Join: []string{"a:1"}, TLS: &tls.Config{}}, ""},

		{"snapshots without a directory", Config{SnapshotEvery: time.Minute}, "SnapshotEvery: given without SnapshotDir"},
		{"snapshots without pause", Config{SnapshotDir: "d", SnapshotEvery: time.Millisecond}, "SnapshotEvery: 1ms is less than 1s"},
		{"snapshots of a client", Config{SnapshotDir: "d", Client: true, Join: []string{"a:1"}}, "SnapshotDir: a Client holds nothing"},
		{"snapshots in the end", Config{SnapshotDir: "d"}, ""},

		{"interval below 0", Config{Heartbeat: Heartbeat{Interval: -time.Second}}, "Heartbeat.Interval: -1s is not between 10ms and 1m0s"},
		{"interval too short", Config{Heartbeat: Heartbeat{Interval: 9 * time.Millisecond}}, "Heartbeat.Interval: 9ms is not between 10ms and 1m0s"},
		{"interval too long", Config{Heartbeat: Heartbeat{Interval: 1 << 62}}, "Heartbeat.Interval: "},
		{"timeout below 0", Config{Heartbeat: Heartbeat{Timeout: -1}}, "Heartbeat.Timeout: -1ns is not between five intervals, 1s, and 1h0m0s"},
		{"timeout too short", Config{Heartbeat: Heartbeat{Interval: time.Second, Timeout: 4 * time.Second}}, "Heartbeat.Timeout: 4s is not between five intervals, 5s, and 1h0m0s"},
		{"timeout too long", Config{Heartbeat: Heartbeat{Timeout: 2 * time.Hour}}, "Heartbeat.Timeout: 2h0m0s is not between"},
	} {
		t.Run(c.is, func(t *testing.T) {
			_, err := c.c.complete()
			if c.fault == "" {
				require.NoError(t, err)
				return
			}
			var bad *ConfigError
			require.ErrorAs(t, err, &bad)
			require.Len(t, bad.Faults, 1, "%q", bad.Faults)
			require.True(t, strings.HasPrefix(bad.Faults[0], c.fault), "%s", bad.Faults[0])
		})
	}
}
