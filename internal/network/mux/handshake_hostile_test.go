package mux

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
)

// TestReplay checks that replaying either side of a recorded handshake fails
// authentication.
func TestReplay(t *testing.T) {
	c := record(t, local(1), local(2))
	_, err := runAgainstRecording(c.client, false, asServer(local(2)))
	require.ErrorIs(t, err, ErrTampered)
	_, err = runAgainstRecording(c.server, false, asClient(local(1)))
	require.ErrorContains(t, err, "tls: ")
	require.False(t, err.(*HandshakeError).Remote)
}

// intercept runs a handshake through a man in the middle, who passes each hello
// to modify and then forwards all bytes. If terminate is set, the attacker
// terminates inner TLS and forwards the plaintext. The conversation holds the
// bytes that the attacker has seen after the hellos.
func intercept(
	client, server Local, modify func(kind byte, body []byte) []byte, terminate bool,
) (o outcome, seen conversation) {
	cn, near := net.Pipe()
	far, sn := net.Pipe()
	var wg sync.WaitGroup
	wg.Go(func() {
		for _, ends := range [][2]net.Conn{{near, far}, {far, near}} {
			if kind, body, err := readAnyMessage(ends[0]); err == nil {
				_ = sendMessage(ends[1], kind, modify(kind, body))
			}
		}
		if terminate {
			near, _ = startTLS(near, roleServer, NewCertificate)
			far, _ = startTLS(far, roleClient, nil)
		}
		wg.Go(func() { _, _ = io.Copy(recorder{far, &seen.client}, near); far.Close() })
		_, _ = io.Copy(recorder{near, &seen.server}, far)
		near.Close()
	})
	o = runHandshake(cn, sn, client, server, PurposeCalls, 2, nil)
	cn.Close()
	sn.Close()
	wg.Wait()
	return o, seen
}

func unmodified(_ byte, body []byte) []byte { return body }

// TestInnerTLSTerminatedByAttacker checks that a proof is useless in another TLS
// session, and that the attacker learns neither identity nor the server's proof.
func TestInnerTLSTerminatedByAttacker(t *testing.T) {
	for _, unavailable := range []bool{false, true} {
		client := identifiableLocal(1, "secret")
		server := identifiableLocal(2, "secret")
		server.BindingUnavailable = unavailable
		if unavailable {
			withBinding(&client)
		}
		o, seen := intercept(client, server, unmodified, true)
		require.Equal(t, RefusedSecret, o.clientCode())
		require.Equal(t, RefusedSecret, o.serverCode())
		require.Len(t, seen.client, len(golden(t, "v3", "client-proof")))
		require.EqualValues(t, msgRefusal, seen.server[2])
		requireIdentityHidden(t, server.Self, seen.server, "server")
	}
}

// TestForcedInnerTLS checks that an attacker who terminates the outer TLS cannot
// evade detection by claiming that the binding is unavailable.
func TestForcedInnerTLS(t *testing.T) {
	server := local(2, func(l *Local) { l.ChannelBinding = []byte("another") })
	o, _ := intercept(local(1, withBinding), server, func(_ byte, body []byte) []byte {
		var h hello
		_, _ = h.parse(body, func(uint16, uint16) bool { return true })
		h.bindingUnavailable = true
		return h.append(nil)
	}, false)
	require.Equal(t, RefusedSecret, o.clientCode())
	require.Equal(t, RefusedSecret, o.serverCode())
}

// TestOversizedTLSHandshake checks that the server stops reading a large TLS
// handshake message instead of waiting for the rest.
func TestOversizedTLSHandshake(t *testing.T) {
	data := append(golden(t, "v3", "client-hello-secret"), 22, 3, 1, 0x40, 0, 1, 0, 0xff, 0xff)
	_, err := runAgainstRecording(append(data, make([]byte, 0x4000-4)...), false, asServer(local(2, version3)))
	require.ErrorIs(t, err, io.ErrUnexpectedEOF)
}

// TestReflection checks that an attacker cannot authenticate by echoing the
// client's own messages.
func TestReflection(t *testing.T) {
	mirror := func(modify func([]byte) []byte) func(side func(net.Conn) error) error {
		return func(side func(net.Conn) error) error {
			a, b := net.Pipe()
			var wg sync.WaitGroup
			wg.Go(func() {
				for conn := b; ; {
					kind, body, err := readAnyMessage(conn)
					if err != nil {
						return
					}
					if sendMessage(conn, modify([]byte{kind})[0], body) != nil {
						return
					}
					if kind == msgClientHello {
						if conn, err = startTLS(b, roleServer, NewCertificate); err != nil {
							return
						}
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
			map[byte]byte{msgClientHello: msgServerHello, msgProof: msgProof, msgIdentity: msgAccept}[b[0]],
		}
	})
	require.Equal(t, RefusedMalformed, codeOf(plain(asClient(local(1)))))
	err := fit(asClient(local(1)))
	require.Equal(t, RefusedSecret, codeOf(err), "client's proof was accepted as the server's")
	require.False(t, err.(*HandshakeError).Remote)
}

// TestHandshakeRelayedToWrongServer checks that a man in the middle is detected
// if it forwards the handshake to the wrong server or modifies a hello.
func TestHandshakeRelayedToWrongServer(t *testing.T) {
	o, _ := intercept(local(1), local(3), unmodified, false)
	require.Equal(t, RefusedIncarnation, o.serverCode())
	require.Equal(t, RefusedIncarnation, o.clientCode())
	require.Equal(t, uint64(3), o.clientErr.(*HandshakeError).Peer.Incarnation, "refusal must identify the server")

	for _, kind := range []byte{msgClientHello, msgServerHello} {
		o, _ = intercept(local(1), local(3), func(k byte, body []byte) []byte {
			if k == kind {
				body[len(body)-1]++
			}
			return body
		}, false)
		require.Equal(t, RefusedSecret, o.clientCode(), "kind %d", kind)
	}
}

// A corruptingConn modifies the last byte of one write.
type corruptingConn struct {
	net.Conn
	skip int // number of writes before the modified one
}

func (c *corruptingConn) Write(b []byte) (int, error) {
	c.skip--
	if c.skip == -1 {
		b = bytes.Clone(b)
		b[len(b)-1]++
	}
	return c.Conn.Write(b)
}

// TestTamperedHandshake modifies each side's last three writes: the end of the
// TLS handshake, the proof, and the identity or refusal.
func TestTamperedHandshake(t *testing.T) {
	for i := range 3 {
		cn, sn := tcpPair(t)
		o := runHandshake(&corruptingConn{cn, 2 + i}, sn, local(1), local(3), PurposeCalls, 2, nil)
		require.ErrorIs(t, o.serverErr, ErrTampered)
		cn, sn = tcpPair(t)
		o = runHandshake(cn, &corruptingConn{sn, 1 + i}, local(1), local(3), PurposeCalls, 2, nil)
		require.ErrorIs(t, o.clientErr, ErrTampered)
	}
}

// TestForgedRefusalInsideTLS checks that completing the TLS handshake does not
// make a server's refusal trustworthy.
func TestForgedRefusalInsideTLS(t *testing.T) {
	a, b := net.Pipe()
	defer b.Close()
	failed := make(chan error, 1)
	go func() { failed <- asClient(local(1))(a) }()
	_, hello, _ := readAnyMessage(b)
	require.Nil(t, sendMessage(b, msgServerHello, hello))
	conn, err := startTLS(b, roleServer, NewCertificate)
	require.NoError(t, err)
	_, _, _ = readAnyMessage(conn)
	require.Nil(t, sendMessage(conn, msgRefusal, appendRefusal(nil, RefusedIncarnation, "", &Identity{Name: "b"})))
	err = <-failed
	require.Equal(t, RefusedMalformed, codeOf(err))
	require.Zero(t, err.(*HandshakeError).Peer)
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
		"no secret":      identifiableLocal(1, ""),
		"another secret": identifiableLocal(1, "other"),
		"another version": local(1, func(l *Local) {
			l.MinVersion = 1
			l.MaxVersion = 1
		}),
		"a later version": local(1, func(l *Local) {
			l.MinVersion = defaultVersion + 1
			l.MaxVersion = 9
		}),
		"another cluster": local(1, func(l *Local) {
			l.Secret = "other"
			l.Self.Cluster = "prod"
		}),
		"same incarnation": identifiableLocal(2, "other"),
		"wrong shard count": local(1, func(l *Local) {
			l.Secret = "other"
			l.Self.Shards = 1
		}),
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
		client := identifiableLocal(1, "secret")
		server := identifiableLocal(2, "secret")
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
// role, the channel binding and every byte of both hello messages.
func TestMACCoversTranscript(t *testing.T) {
	h := hello{min: 2, max: 2, purpose: PurposeCalls}
	a := h.append(nil)
	b := h.append(nil)
	sums := map[string]bool{}
	add := func(secret, role string, clientHello, serverHello, binding []byte) {
		var s handshake
		s.setTranscript(clientHello, serverHello, binding)
		sum := computeMAC(secret, role, s.transcript)
		require.Len(t, sum, 32)
		require.False(t, sums[string(sum)])
		sums[string(sum)] = true
	}
	add("s", roleClient, a, b, nil)
	add("t", roleClient, a, b, nil)
	add("s", roleServer, a, b, nil)
	add("s", roleClient, a, b, []byte{0})
	add("s", roleClient, append(bytes.Clone(a), b[0]), b[1:], nil)
	for i := range a {
		a[i]++
		add("s", roleClient, a, b, nil)
		add("s", roleClient, b, a, nil)
		a[i]--
	}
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
