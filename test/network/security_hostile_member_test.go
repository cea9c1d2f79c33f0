package network

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/gossip"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// encodeMeta returns encoded node metadata: a version byte followed by the
// given fields.
func encodeMeta(fields ...[]byte) []byte { return append([]byte{1}, bytes.Join(fields, nil)...) }

// metaField encodes one node metadata field as tag, length and value. The tags
// are those of protocol.NodeMeta.
func metaField(tag byte, value ...byte) []byte {
	return append([]byte{tag, byte(len(value))}, value...)
}

// A fakeLink is the gossip transport of a fake member. It opens streams and
// discards packets.
type fakeLink struct {
	t     testing.TB
	dial  func(context.Context, string, string) (net.Conn, error)
	local mux.Local
}

var _ gossip.Link = fakeLink{}

func (fakeLink) Send(gossip.Peer, []byte) error { return nil }

func (l fakeLink) Open(ctx context.Context, to gossip.Peer) (net.Conn, error) {
	conn := dialUpgraded(l.t, l.dial, to.Addr)
	if _, err := mux.ClientHandshake(conn, time.Time{}, l.local, mux.PurposeStream, 0); err != nil {
		return nil, err
	}
	return conn, nil
}

// joinWithMeta joins the cluster through addr as a fake member with the given
// node metadata, and then stops gossiping.
func joinWithMeta(t testing.TB, nw *peercachetest.Network, addr string, incarnation uint64, meta []byte) {
	t.Helper()
	local := outsiderIdentity("")
	local.Self.Incarnation = incarnation
	g, err := gossip.Start(gossip.Config{
		Name:      fmt.Sprintf("%016x", incarnation),
		Meta:      func() []byte { return meta },
		ParseAddr: func([]byte) (string, bool) { return "10.66.0.1:7600", true },
		Link:      fakeLink{t, nw.Host("10.66.0.1").DialContext, local},
	})
	require.NoError(t, err)
	defer g.Close()
	require.NoError(t, g.Join(t.Context(), addr))
}

func TestMalformedNodeMetaIsRejected(t *testing.T) {
	long.Test(t)
	addr := metaField(1, []byte("10.66.0.1:7600")...)
	active := metaField(7, byte(peercache.MemberActive))
	long := func(tag byte, size int) []byte { return metaField(tag, bytes.Repeat([]byte("x"), size)...) }
	for name, meta := range map[string][]byte{
		"empty":                     {},
		"noise":                     []byte("noise"),
		"another version":           append([]byte{2}, encodeMeta(addr, active)[1:]...),
		"no address":                encodeMeta(active),
		"no state":                  encodeMeta(addr),
		"address with a line break": encodeMeta(metaField(1, []byte("a\r\nb:1")...), active),
		"state 9":                   encodeMeta(addr, metaField(7, 9)),
		"unknown critical field":    encodeMeta(addr, active, metaField(200)),
		"weight 0":                  encodeMeta(addr, active, metaField(4, 0)),
		"weight 2^62":               encodeMeta(addr, active, metaField(4, binary.AppendUvarint(nil, 1<<62)...)),
		"replication factor 17":     encodeMeta(addr, active, metaField(5, 17)),
		"replication factor 0":      encodeMeta(addr, active, metaField(5, 0)),
		"algorithm 0":               encodeMeta(addr, active, metaField(6, 0)),
		"a name too long":           encodeMeta(addr, active, long(2, 129)),
		"a zone too long":           encodeMeta(addr, active, long(3, 65)),
		"truncated":                 encodeMeta(addr, active, []byte{2, 200, 'x'}),
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				views := c.Nodes[0].Stats().Views
				joinWithMeta(t, c.Network, c.Addr(0), 4711, meta)
				for range 5 {
					time.Sleep(2 * time.Second)
					require.Zero(t, c.WaitAgree())
				}
				require.Equal(t, views, c.Nodes[0].Stats().Views, "the fake member should not change the view")
			})
		})
	}
}

// allList reports whether every node lists the given incarnation as a member
// or, if listed is false, whether no node does.
func allList(nodes []*peercache.Node, incarnation uint64, listed bool) bool {
	for _, n := range nodes {
		if slices.ContainsFunc(
			n.Members(),
			func(m peercache.Member) bool { return m.Incarnation == incarnation },
		) != listed {
			return false
		}
	}
	return true
}

// TestUnusualNodeMetaIsAccepted checks that a member with unusual but valid
// metadata is admitted, and that the routing table returns to its previous
// state once that member is declared dead.
func TestUnusualNodeMetaIsAccepted(t *testing.T) {
	long.Test(t)
	addr := metaField(1, []byte("10.66.0.1:7600")...)
	active := metaField(7, byte(peercache.MemberActive))
	for name, meta := range map[string][]byte{
		"minimal":                    encodeMeta(addr, active),
		"joining":                    encodeMeta(addr, metaField(7, byte(peercache.MemberJoining))),
		"leaving":                    encodeMeta(addr, metaField(7, byte(peercache.MemberLeaving))),
		"control characters in name": encodeMeta(addr, active, metaField(2, []byte("\x1b[2J\x00\r\n\xff%s")...)),
		"maximum weight":             encodeMeta(addr, active, metaField(4, binary.AppendUvarint(nil, 65536)...)),
		"replication factor 16":      encodeMeta(addr, active, metaField(5, 16)),
		"unknown algorithm":          encodeMeta(addr, active, metaField(6, 0xff, 0x01)),
		"skewed clock":               encodeMeta(addr, active, metaField(8, 1)),
		"unknown fields":             encodeMeta(addr, active, metaField(100, []byte("x")...), metaField(101)),
		"unresolvable address":       encodeMeta(metaField(1, []byte("nobody.example:1")...), active),
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				before := c.Nodes[0].Stats().TableDigest
				joinWithMeta(t, c.Network, c.Addr(0), 4711, meta)
				clustertest.Eventually(t, "all nodes list the fake member", func() bool {
					return allList(c.Nodes, 4711, true)
				})
				for _, n := range c.Nodes {
					require.NotEmpty(t, n.Owners("users", "42"))
				}
				clustertest.Eventually(
					t,
					"the fake member is declared dead",
					func() bool { return allList(c.Nodes, 4711, false) },
				)
				c.WaitAgree()
				require.Equal(t, before, c.Nodes[0].Stats().TableDigest)
			})
		})
	}
}

// serveMemberList returns a fake server that responds to every request,
// including a client's request for the member list, with the given body.
func serveMemberList(answer []byte) func(testing.TB, net.Listener) {
	return clustertest.AfterUpgrade(func(conn net.Conn) {
		local := outsiderIdentity("")
		if _, err := mux.ServerHandshake(conn, time.Time{}, local, nil); err != nil {
			return
		}
		c := mux.New(conn, mux.Options{Serve: func(context.Context, mux.Request, func(mux.Reply) bool) mux.Reply {
			return mux.Reply{Body: answer}
		}})
		<-c.Done()
		c.Close()
	})
}

// TestClientSkipsSeedWithMalformedMemberList checks that a seed that returns a
// malformed member list does not prevent a client from using the other seeds.
func TestClientSkipsSeedWithMalformedMemberList(t *testing.T) {
	long.Test(t)
	for name, answer := range map[string][]byte{
		"empty":            {},
		"noise":            []byte("noise"),
		"2^63 members":     wire.AppendUvarint(nil, 1<<63),
		"malformed member": wire.AppendBytes(wire.AppendUint64(wire.AppendUvarint(nil, 1), 7), []byte("noise")),
		"megabytes":        bytes.Repeat([]byte("noise"), 1<<20),
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				const addr = "10.66.0.1:7600"
				listener, err := c.Network.Host(addr).Listen(addr)
				require.NoError(t, err)
				serveMemberList(answer)(t, listener)
				client := c.StartClient(func(cfg *peercache.Config) { cfg.Join = []string{addr, c.Addr(0)} })
				require.NoError(t, client.WaitReady(t.Context()))
				require.Len(t, client.Members(), 3)
				i := slices.IndexFunc(client.Stats().Seeds, func(s peercache.SeedStats) bool { return s.Addr == addr })
				require.ErrorContains(t, client.Stats().Seeds[i].Err, "peercache: join "+addr+": ")
				time.Sleep(time.Minute)
				require.Equal(t, c.Nodes[0].Members(), client.Members())
				for _, m := range client.Members() {
					require.True(t, strings.HasPrefix(m.Name, "node-"))
				}
				// Close the client before the listener so that its connections
				// end.
				client.Close()
				c.Network.Close()
			})
		})
	}
}
