package mux

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
)

// TestReplay checks that replaying either side of a recorded handshake fails
// authentication.
func TestReplay(t *testing.T) {
	c := record(t, local(1), local(2))
	got, err := runAgainstRecording(c.client, false, asServer(local(2)))
	require.Equal(t, RefusedSecret, codeOf(err))
	require.False(
		t,
		bytes.Contains(got, c.server[len(c.server)-43:]),
		"server sent its authMessage to an unauthenticated client",
	)
	_, err = runAgainstRecording(c.server, false, asClient(local(1)))
	require.Equal(t, RefusedSecret, codeOf(err))
	require.False(t, err.(*HandshakeError).Remote)
}

// TestReflection checks that an attacker cannot authenticate by echoing the
// client's own messages.
func TestReflection(t *testing.T) {
	mirror := func(modify func([]byte) []byte) func(side func(net.Conn) error) error {
		return func(side func(net.Conn) error) error {
			a, b := net.Pipe()
			var wg sync.WaitGroup
			wg.Go(func() {
				for {
					kind, body, err := readAnyMessage(b)
					if err != nil {
						return
					}
					if sendMessage(b, modify([]byte{kind})[0], body) != nil {
						return
					}
				}
			})
			err := side(a)
			a.Close()
			b.Close()
			wg.Wait()
			return err
		}
	}
	// Echo the messages unchanged, and with their types changed to the expected
	// ones.
	plain := mirror(func(b []byte) []byte { return b })
	fit := mirror(func(b []byte) []byte {
		return []byte{
			map[byte]byte{msgClientHello: msgServerHello, msgServerHello: msgProof, msgProof: msgAccept}[b[0]],
		}
	})
	require.Equal(t, RefusedMalformed, codeOf(plain(asClient(local(1)))))
	err := fit(asClient(local(1)))
	require.Equal(t, RefusedSecret, codeOf(err), "client's authMessage was accepted as the server's")
	require.False(t, err.(*HandshakeError).Remote)
}

// TestHandshakeRelayedToWrongServer checks that a man in the middle is detected
// if it forwards the handshake to the wrong server or modifies any message.
func TestHandshakeRelayedToWrongServer(t *testing.T) {
	relayed := func(modify func(kind byte, body []byte)) (clientErr, serverErr error) {
		ca, cb := net.Pipe()
		sa, sb := net.Pipe()
		var wg sync.WaitGroup
		pass := func(to, from net.Conn) {
			defer to.Close()
			defer from.Close()
			for {
				kind, body, err := readAnyMessage(from)
				if err != nil {
					return
				}
				modify(kind, body)
				if sendMessage(to, kind, body) != nil {
					return
				}
			}
		}
		wg.Go(func() { pass(sa, cb) })
		wg.Go(func() { pass(cb, sa) })
		wg.Go(func() { serverErr = asServer(local(3))(sb); sb.Close() })
		_, clientErr = ClientHandshake(ca, time.Now().Add(time.Second), local(1), PurposeCalls, 2)
		ca.Close()
		wg.Wait()
		return clientErr, serverErr
	}
	clientErr, serverErr := relayed(func(byte, []byte) {})
	require.Equal(t, RefusedIncarnation, codeOf(serverErr))
	require.Equal(t, RefusedIncarnation, codeOf(clientErr))
	require.Equal(t, uint64(3), clientErr.(*HandshakeError).Peer.Incarnation, "refusal must identify the actual server")

	for _, kind := range []byte{msgClientHello, msgServerHello, msgProof, msgAuthRefusal} {
		clientErr, _ = relayed(func(k byte, body []byte) {
			if k == kind {
				body[len(body)-1]++
			}
		})
		require.Equal(t, RefusedSecret, codeOf(clientErr), "kind %d", kind)
	}
}

// TestForgedRefusals checks that an attacker without the secret cannot forge a
// refusal claiming that a member has restarted or is leaving.
func TestForgedRefusals(t *testing.T) {
	for code := RefusedSecret; code <= RefusedChannel; code++ {
		_, refusal, err := forgeRefusal(local(1), code)
		require.Zero(t, refusal.Peer)
		switch code {
		case RefusedSecret, RefusedVersion, RefusedMalformed, RefusedPurpose, RefusedChannel:
			require.Equal(t, code, refusal.Code, err)
			require.True(t, refusal.Remote)
		default:
			require.Equal(t, RefusedMalformed, refusal.Code, err)
			require.False(t, refusal.Remote)
		}
		_, refusal, err = forgeRefusal(local(1, func(l *Local) { l.Secret = "" }), code)
		require.Equal(t, code, refusal.Code, err)
		require.Equal(t, uint64(9), refusal.Peer.Incarnation, "refusals are trusted when no secret is configured")
	}
}

// forgeRefusal responds to the client's hello with an unauthenticated refusal.
func forgeRefusal(client Local, code HandshakeCode) (hello []byte, refusal *HandshakeError, err error) {
	a, b := net.Pipe()
	var wg sync.WaitGroup
	wg.Go(func() {
		defer b.Close()
		_, hello, _ = readAnyMessage(b)
		_ = sendMessage(b, msgRefusal, appendRefusal(nil, code, "forged", &Identity{Name: "b", Incarnation: 9}))
	})
	err = asClient(client)(a)
	a.Close()
	wg.Wait()
	return hello, err.(*HandshakeError), err
}

// identifiableLocal returns a Local whose identity is easy to search for in
// captured traffic.
func identifiableLocal(incarnation uint64, secret string) Local {
	return local(incarnation, func(l *Local) {
		l.Secret = secret
		l.Self = Identity{
			Cluster:     "/cluster-path/",
			Name:        "host-name",
			Incarnation: 0x0123456789abcdef ^ incarnation<<60,
			Addr:        "10.11.12.13:1415",
			Shards:      4096,
		}
	})
}

// requireIdentityHidden checks that no part of id appears in sent.
func requireIdentityHidden(t testing.TB, id Identity, sent []byte, name string) {
	t.Helper()
	identifying := [][]byte{
		[]byte(id.Cluster), []byte(id.Name),
		[]byte(id.Addr), []byte("10.11.12.13"),
		wire.AppendUint64(nil, id.Incarnation), []byte(fmt.Sprintf("%016x", id.Incarnation)),
	}
	for _, part := range identifying {
		require.False(t, bytes.Contains(sent, part), "%s: %q leaked in %q", name, part, sent)
	}
}

// TestIdentityIsHiddenFromUnauthenticatedPeers checks that with a secret,
// neither side reveals its identity to an unauthenticated peer or an
// eavesdropper.
func TestIdentityIsHiddenFromUnauthenticatedPeers(t *testing.T) {
	for name, outsider := range map[string]Local{
		"no secret":         identifiableLocal(1, ""),
		"another secret":    identifiableLocal(1, "other"),
		"another version":   local(1, func(l *Local) { l.MinVersion, l.MaxVersion = 1, 1 }),
		"a later version":   local(1, func(l *Local) { l.MinVersion, l.MaxVersion = 3, 9 }),
		"another cluster":   local(1, func(l *Local) { l.Secret, l.Self.Cluster = "other", "prod" }),
		"same incarnation":  identifiableLocal(2, "other"),
		"wrong shard count": local(1, func(l *Local) { l.Secret, l.Self.Shards = "other", 1 }),
	} {
		for purpose := range purposeEnd + 1 {
			for _, expect := range []uint64{0, 77} {
				var written []byte
				server := identifiableLocal(2, "secret")
				cn, sn := net.Pipe()
				o := runHandshake(
					cn,
					recorder{sn, &written},
					outsider,
					server,
					purpose,
					expect,
					func(Identity, Purpose) error { return errors.New(server.Self.Name) },
				)
				require.Error(t, o.clientErr)
				require.Error(t, o.serverErr)
				require.NotEmpty(t, written)
				requireIdentityHidden(t, server.Self, written, name)
				require.Zero(t, o.clientErr.(*HandshakeError).Peer)

				written = nil
				client := identifiableLocal(1, "secret")
				outsider.Self.Incarnation = 7
				cn, sn = net.Pipe()
				o = runHandshake(recorder{cn, &written}, sn, client, outsider, PurposeCalls, 0x1122334455667788, nil)
				require.Error(t, o.clientErr)
				requireIdentityHidden(t, client.Self, written, name+", dialed")
				requireIdentityHidden(
					t,
					Identity{
						Cluster:     client.Self.Cluster,
						Name:        "nobody-is",
						Addr:        "nowhere:1",
						Incarnation: 0x1122334455667788,
					},
					written,
					name+", dialed",
				)
			}
		}
	}
	for _, admit := range []error{nil, Refuse(RefusedBusy, "host-name"), errors.New("10.11.12.13:1415")} {
		var there, back []byte
		cn, sn := net.Pipe()
		client, server := identifiableLocal(1, "secret"), identifiableLocal(2, "secret")
		o := runHandshake(
			recorder{cn, &there},
			recorder{sn, &back},
			client,
			server,
			PurposeCalls,
			0,
			func(Identity, Purpose) error { return admit },
		)
		require.Equal(t, admit == nil, o.clientErr == nil)
		requireIdentityHidden(t, client.Self, there, "client to server")
		requireIdentityHidden(t, server.Self, back, "server to client")
	}
}

// readAnyMessage reads a handshake message of any type.
func readAnyMessage(nc net.Conn) (byte, []byte, error) {
	var head [3]byte
	if _, err := io.ReadFull(nc, head[:]); err != nil {
		return 0, nil, err
	}
	body := make([]byte, int(head[0])<<8+int(head[1])-1)
	_, err := io.ReadFull(nc, body)
	return head[2], body, err
}

// TestMACCoversTranscript checks that the MAC changes with the secret, the
// role, the version, the payload and every byte of both hello messages.
func TestMACCoversTranscript(t *testing.T) {
	h := hello{min: 2, max: 2, purpose: PurposeCalls}
	a, b := h.append(nil), h.append(nil)
	sums := map[string]bool{}
	add := func(secret, role string, version uint16, clientHello, serverHello, payload []byte) {
		var s handshake
		s.setTranscript(version, clientHello, serverHello)
		sum := computeMAC(secret, role, s.transcript, payload)
		require.Len(t, sum, 32)
		require.False(t, sums[string(sum)])
		sums[string(sum)] = true
	}
	add("s", roleClient, 2, a, b, nil)
	add("t", roleClient, 2, a, b, nil)
	add("s", roleServer, 2, a, b, nil)
	add("s", roleRefusal, 2, a, b, nil)
	add("s", roleClient, 3, a, b, nil)
	add("s", roleClient, 2, a, b, []byte{0})
	add("s", roleClient, 2, append(bytes.Clone(a), b[0]), b[1:], nil)
	for i := range a {
		a[i]++
		add("s", roleClient, 2, a, b, nil)
		add("s", roleClient, 2, b, a, nil)
		a[i]--
	}
	require.Nil(t, computeMAC("", roleClient, digest{}, nil))
}

// TestMalformedHelloGetsNoResponse checks that the server sends no response to
// data that is not a handshake.
func TestMalformedHelloGetsNoResponse(t *testing.T) {
	for _, data := range []string{
		"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
		"\x00\x00", "\x10\x01", "\xff\xff",
		"\x00\x01\x07",
		"\x00\x0a\x01notmagic!",
		"\x00\x09\x01peercach",
		"\x00\x03\x05\x01\x00", // truncated refusal
	} {
		got, err := runAgainstRecording([]byte(data), false, asServer(local(2)))
		require.Equal(t, RefusedMalformed, codeOf(err), "%q: %v", data, err)
		require.Empty(t, got)
	}
}
