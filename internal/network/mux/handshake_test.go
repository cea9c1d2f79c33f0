package mux

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/testing/long"
)

// local returns a handshake configuration whose node name is derived from
// incarnation.
func local(incarnation uint64, mutate ...func(*Local)) Local {
	l := Local{Self: Identity{
		Cluster:     "test",
		Name:        string(rune('a' - 1 + incarnation)),
		Incarnation: incarnation,
		Addr:        "host:1",
		Shards:      4096,
	}, Secret: "secret"}
	for _, m := range mutate {
		m(&l)
	}
	return l
}

// outcome holds the results of both sides of a handshake.
type outcome struct {
	client, server       *Session
	clientErr, serverErr error
}

func (o *outcome) clientCode() HandshakeCode { return codeOf(o.clientErr) }
func (o *outcome) serverCode() HandshakeCode { return codeOf(o.serverErr) }

func codeOf(err error) HandshakeCode { return err.(*HandshakeError).Code }

// runHandshake runs the client side of a handshake on cn and the server side on
// sn.
func runHandshake(
	cn, sn net.Conn,
	client, server Local,
	purpose Purpose,
	expect uint64,
	admit func(Identity, Purpose) error,
) (o outcome) {
	deadline := time.Now().Add(5 * time.Second)
	var wg sync.WaitGroup
	wg.Go(func() {
		o.server, o.serverErr = ServerHandshake(sn, deadline, server, admit)
		if o.serverErr != nil {
			sn.Close()
		}
	})
	o.client, o.clientErr = ClientHandshake(cn, deadline, client, purpose, expect)
	if o.clientErr != nil {
		cn.Close()
	}
	wg.Wait()
	return o
}

func runPipeHandshake(
	client, server Local,
	purpose Purpose,
	expect uint64,
	admit func(Identity, Purpose) error,
) outcome {
	cn, sn := net.Pipe()
	defer cn.Close()
	defer sn.Close()
	return runHandshake(cn, sn, client, server, purpose, expect, admit)
}

func TestHandshake(t *testing.T) {
	cn, sn := net.Pipe()
	defer cn.Close()
	defer sn.Close()
	client := local(1)
	server := local(2)
	o := runHandshake(cn, sn, client, server, PurposeBulk, 2, func(id Identity, p Purpose) error {
		require.Equal(t, client.Self, id)
		require.Equal(t, PurposeBulk, p)
		return nil
	})
	require.NoError(t, o.clientErr)
	require.NoError(t, o.serverErr)
	for _, s := range []*Session{o.client, o.server} {
		require.Equal(t, PurposeBulk, s.Purpose)
		require.Equal(t, uint16(defaultVersion), s.Version)
		require.Less(t, s.ClockOffset.Abs(), time.Second)
		require.GreaterOrEqual(t, s.RTT, time.Duration(0))
	}
	require.Equal(t, server.Self, o.client.Peer)
	require.Equal(t, client.Self, o.server.Peer)
	// The handshake must not have read extra bytes or left a deadline set.
	c := New(o.client.Conn, Options{})
	s := New(o.server.Conn, Options{Serve: echo})
	defer c.Close()
	defer s.Close()
	_, err := c.Call(t.Context(), Request{}, nil)
	require.NoError(t, err)
}

func TestHandshakeTable(t *testing.T) {
	secrets := func(secret string, accept ...string) func(*Local) {
		return func(l *Local) {
			l.Secret = secret
			l.AcceptSecrets = accept
		}
	}
	versions := func(low, high uint16) func(*Local) {
		return func(l *Local) {
			l.MinVersion = low
			l.MaxVersion = high
		}
	}
	type sides struct{ client, server HandshakeCode }
	for name, c := range map[string]struct {
		client, server Local
		purpose        Purpose
		expect         uint64
		admit          error
		version        uint16
		fails          *sides // expected error codes, or nil for success
		remote         bool   // expected Remote field of the client's error
	}{
		"no secrets": {client: local(1, secrets("")), server: local(2, secrets(""))},
		"wrong secret": {client: local(1), server: local(2, secrets("other")),
			fails: &sides{RefusedSecret, RefusedSecret}, remote: true},
		"secret on server only": {client: local(1, secrets("")), server: local(2),
			fails: &sides{RefusedSecret, RefusedSecret}, remote: true},
		"secret on client only": {client: local(1), server: local(2, secrets("")),
			fails: &sides{RefusedSecret, RefusedSecret}, remote: true},
		"AcceptSecrets without Secret": {client: local(1, secrets("", "secret")), server: local(2),
			fails: &sides{RefusedSecret, RefusedSecret}, remote: true},
		"empty accepted secret": {client: local(1, secrets("x", "")), server: local(2, secrets("y", "")),
			fails: &sides{RefusedSecret, RefusedSecret}, remote: true},
		"rotation, both know both": {client: local(1, secrets("new", "old")),
			server: local(2, secrets("old", "older", "new"))},
		"rotation, other way": {client: local(1, secrets("old", "new")), server: local(2, secrets("new", "old"))},
		"rotation, client does not know": {client: local(1, secrets("old")), server: local(2, secrets("new", "old")),
			fails: &sides{RefusedSecret, 255}},
		"rotation, server does not know": {client: local(1, secrets("new", "old")), server: local(2, secrets("old")),
			fails: &sides{RefusedSecret, RefusedSecret}, remote: true},

		"highest common version": {client: local(1, versions(1, 5)), server: local(2, versions(3, 9)), version: 5},
		"server is older":        {client: local(1, versions(2, 7)), server: local(2, versions(1, 2)), version: 2},
		"client is too old": {client: local(1, versions(1, 2)), server: local(2, versions(3, 4)),
			fails: &sides{RefusedVersion, RefusedVersion}, remote: true},
		"versions 1 to 3": {client: local(1, versions(1, 3)), server: local(2),
			fails: &sides{RefusedVersion, RefusedVersion}, remote: true},
		"client is too new": {client: local(1, versions(5, 6)), server: local(2, versions(3, 4)),
			fails: &sides{RefusedVersion, RefusedVersion}, remote: true},
		"expected incarnation": {client: local(1), server: local(2), expect: 2},
		"wrong incarnation": {client: local(1), server: local(2), expect: 3,
			fails: &sides{RefusedIncarnation, RefusedIncarnation}, remote: true},
		"self": {client: local(1), server: local(1),
			fails: &sides{RefusedSelf, RefusedSelf}, remote: true},
		"self, expected": {client: local(1), server: local(1), expect: 1,
			fails: &sides{RefusedSelf, RefusedSelf}, remote: true},
		"self, probed": {client: local(1), server: local(1), purpose: PurposeProbe},
		"probe, wrong incarnation": {client: local(1), server: local(2), purpose: PurposeProbe, expect: 1,
			fails: &sides{RefusedIncarnation, RefusedIncarnation}, remote: true},
		"wrong cluster": {client: local(1, func(l *Local) { l.Self.Cluster = "prod" }), server: local(2),
			fails: &sides{RefusedCluster, RefusedCluster}, remote: true},
		"wrong shard count": {client: local(1, func(l *Local) { l.Self.Shards = 1024 }), server: local(2),
			fails: &sides{RefusedShards, RefusedShards}, remote: true},
		"unknown purpose": {client: local(1), server: local(2), purpose: 99,
			fails: &sides{RefusedPurpose, RefusedPurpose}, remote: true},
		"busy": {client: local(1), server: local(2), admit: Refuse(RefusedBusy, "full"),
			fails: &sides{RefusedBusy, RefusedBusy}, remote: true},
		"leaving": {client: local(1), server: local(2), admit: Refuse(RefusedLeaving, ""),
			fails: &sides{RefusedLeaving, RefusedLeaving}, remote: true},
		"admit returns plain error": {client: local(1), server: local(2), admit: errors.New("no\n\x1b[31mway"),
			fails: &sides{RefusedOther, RefusedOther}, remote: true},
		"the longest names": {client: local(1, longNames), server: local(2, longNames)},
		"refusal of the longest names": {client: local(1, longNames),
			server: local(2, longNames, func(l *Local) { l.Self.Cluster = "x" }),
			fails:  &sides{RefusedCluster, RefusedCluster}, remote: true},
	} {
		t.Run(name, func(t *testing.T) {
			if c.purpose == 0 {
				c.purpose = PurposeCalls
			}
			var admit func(Identity, Purpose) error
			if c.admit != nil {
				admit = func(Identity, Purpose) error { return c.admit }
			}
			o := runPipeHandshake(c.client, c.server, c.purpose, c.expect, admit)
			if c.fails == nil {
				require.NoError(t, o.clientErr)
				require.NoError(t, o.serverErr)
				require.Equal(t, c.purpose, o.server.Purpose)
				if c.version != 0 {
					require.Equal(t, c.version, o.client.Version)
					require.Equal(t, c.version, o.server.Version)
				}
				return
			}
			require.Nil(t, o.client)
			require.Equal(t, c.fails.client, o.clientCode(), o.clientErr)
			var ce *HandshakeError
			require.ErrorAs(t, o.clientErr, &ce)
			require.Equal(t, c.remote, ce.Remote)
			// A refusal sent before authentication does not identify the
			// sender.
			unproven := c.fails.client == RefusedSecret || c.fails.client == RefusedVersion ||
				c.fails.client == RefusedPurpose
			if unproven {
				require.Zero(t, ce.Peer)
			} else {
				require.Equal(t, c.server.Self.Incarnation, ce.Peer.Incarnation, "error must identify the server")
				require.Equal(t, c.server.Self.Name, ce.Peer.Name)
			}
			require.NotContains(t, ce.Error(), "\x1b")
			if c.fails.server == 255 {
				// The client rejects the server's proof.
				require.Equal(t, RefusedSecret, o.serverCode())
				require.True(t, o.serverErr.(*HandshakeError).Remote)
				return
			}
			require.Nil(t, o.server)
			require.Equal(t, c.fails.server, o.serverCode(), o.serverErr)
			require.False(t, o.serverErr.(*HandshakeError).Remote)
			if !unproven {
				require.Equal(t, c.client.Self, o.serverErr.(*HandshakeError).Peer)
			}
		})
	}
}

func longNames(l *Local) {
	// quoting makes it four times as long
	long := string(bytes.Repeat([]byte{0}, maxIdentity))
	l.Self.Cluster = long
	l.Self.Name = long
	l.Self.Addr = long
}

func TestHandshakeNamesTooLong(t *testing.T) {
	o := runPipeHandshake(
		local(1, func(l *Local) { l.Self.Name = string(make([]byte, 256)) }),
		local(2),
		PurposeCalls,
		0,
		nil,
	)
	require.Equal(t, RefusedOther, o.clientCode())
	require.Equal(t, Broken, o.serverCode())
}

// conversation holds the bytes that each side sent during a handshake.
type conversation struct{ client, server []byte }

// recorder is a net.Conn that records all bytes written to it.
type recorder struct {
	net.Conn
	to *[]byte
}

func (r recorder) Write(b []byte) (int, error) {
	*r.to = append(*r.to, b...)
	return r.Conn.Write(b)
}

func record(t testing.TB, client, server Local) (c conversation) {
	cn, sn := net.Pipe()
	defer cn.Close()
	defer sn.Close()
	o := runHandshake(recorder{cn, &c.client}, recorder{sn, &c.server}, client, server, PurposeCalls, 0, nil)
	require.NoError(t, o.clientErr)
	require.NoError(t, o.serverErr)
	return c
}

// play writes data to nc, reads until an error occurs, closes nc and returns
// the bytes read.
func play(nc net.Conn, data []byte) (got []byte) {
	var wg sync.WaitGroup
	wg.Go(func() { _, _ = nc.Write(data) })
	buf := make([]byte, 4096)
	for {
		n, err := nc.Read(buf)
		got = append(got, buf[:n]...)
		if err != nil {
			break
		}
	}
	nc.Close()
	wg.Wait()
	return got
}

// runAgainstRecording runs one side of a handshake, f, against a fake peer that
// sends data. If hangUp is set, the peer then closes the connection.
func runAgainstRecording(data []byte, hangUp bool, f func(nc net.Conn) error) (got []byte, err error) {
	a, b := net.Pipe()
	var wg sync.WaitGroup
	wg.Go(func() {
		if hangUp {
			var rec []byte
			wg.Go(func() {
				buf := make([]byte, 4096)
				for {
					n, err := b.Read(buf)
					rec = append(rec, buf[:n]...)
					if err != nil {
						return
					}
				}
			})
			_, _ = b.Write(data)
			b.Close()
			return
		}
		got = play(b, data)
	})
	err = f(a)
	a.Close()
	wg.Wait()
	return got, err
}

func asServer(l Local) func(net.Conn) error {
	return func(nc net.Conn) error {
		_, err := ServerHandshake(nc, time.Now().Add(time.Second), l, nil)
		return err
	}
}

func asClient(l Local) func(net.Conn) error {
	return func(nc net.Conn) error {
		_, err := ClientHandshake(nc, time.Now().Add(time.Second), l, PurposeCalls, 0)
		return err
	}
}

// A truncatingConn closes its connection instead of writing more than left bytes.
type truncatingConn struct {
	net.Conn
	left int
}

func (c *truncatingConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b[:min(len(b), c.left)])
	c.left -= n
	if n < len(b) {
		c.Close()
		return n, net.ErrClosed
	}
	return n, err
}

// TestTruncatedHandshake checks that a handshake cut off at any byte fails with
// code Broken.
func TestTruncatedHandshake(t *testing.T) {
	long.Medium(t)
	// Certificates vary in length, so use only one.
	server := local(2, func(l *Local) { l.Certificate = sync.OnceValues(NewCertificate) })
	c := record(t, local(1), server)
	for i := range c.client {
		cn, sn := net.Pipe()
		err := runHandshake(&truncatingConn{cn, i}, sn, local(1), local(2), PurposeCalls, 0, nil).serverErr
		require.Error(t, err)
		require.Contains(t, []HandshakeCode{Broken}, codeOf(err), "%d: %v", i, err)
	}
	for i := range c.server {
		cn, sn := net.Pipe()
		err := runHandshake(cn, &truncatingConn{sn, i}, local(1), server, PurposeCalls, 0, nil).clientErr
		require.Error(t, err)
		require.Equal(t, Broken, codeOf(err), "%d: %v", i, err)
	}
}

// TestSlowHandshakeTimesOut checks that both sides enforce the deadline against
// a peer that trickles bytes.
func TestSlowHandshakeTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := record(t, local(1), local(2))
		for _, side := range []struct {
			data []byte
			f    func(net.Conn) error
		}{{c.client, asServer(local(2))}, {c.server, asClient(local(1))}} {
			a, b := net.Pipe()
			go func() { _, _ = io.Copy(io.Discard, b) }()
			go func() {
				for i := range side.data {
					if _, err := b.Write(side.data[i : i+1]); err != nil {
						return
					}
					time.Sleep(100 * time.Millisecond)
				}
			}()
			begin := time.Now()
			err := side.f(a)
			require.Equal(t, Broken, codeOf(err))
			require.ErrorIs(t, err, os.ErrDeadlineExceeded)
			require.Equal(t, time.Second, time.Since(begin))
			a.Close()
			b.Close()
			time.Sleep(time.Second)
		}
	})
}

// TestFutureHello checks that trailing fields added by a later protocol version
// are accepted and authenticated.
func TestFutureHello(t *testing.T) {
	// An ordinary TLS client may need a HelloRetryRequest. Both sides then write
	// at once, which would block on a net.Pipe.
	a, b := tcpPair(t)
	defer a.Close()
	var wg sync.WaitGroup
	var err error
	wg.Go(func() { err = asServer(local(2))(b); b.Close() })
	h := hello{min: 1, max: 9, purpose: PurposeCalls, hasSecret: true}
	own := wire.AppendString(h.append(nil), "and more")
	require.Nil(t, sendMessage(a, msgClientHello, own))
	_, remote, _ := readAnyMessage(a)
	// An ordinary TLS client also shows that inner TLS is standard.
	conn := tls.Client(a, &tls.Config{InsecureSkipVerify: true})
	require.NoError(t, conn.Handshake())
	state := conn.ConnectionState()
	binding, exportErr := state.ExportKeyingMaterial("EXPORTER-Channel-Binding", nil, 32)
	require.NoError(t, exportErr)
	s := handshake{nc: conn, local: local(1)}
	s.setTranscript(own, remote, binding)
	proof := wire.AppendBytes(nil, computeMAC("secret", roleClient, s.transcript))
	require.Nil(t, sendMessage(conn, msgProof, wire.AppendString(proof, "and more")))
	require.Nil(t, s.readProof(roleServer))
	payload := clientPayload{id: local(1).Self, clock: 5}
	require.Nil(t, sendMessage(conn, msgIdentity, wire.AppendString(payload.append(nil), "and more")))
	kind, _, _ := readAnyMessage(conn)
	require.Equal(t, byte(msgAccept), kind)
	wg.Wait()
	require.NoError(t, err)
}

// TestFutureServerMessages checks that the client ignores trailing fields.
func TestFutureServerMessages(t *testing.T) {
	run := func(names ...string) error {
		var data []byte
		for _, name := range names {
			message := append(golden(t, "v3", name), "more"...)
			message[1] += 4
			data = append(data, message...)
		}
		_, err := runAgainstRecording(data, false, asClient(local(1, withoutSecret, version3)))
		return err
	}
	require.NoError(t, run("server-hello", "accept"))
	require.Equal(t, RefusedBusy, codeOf(run("server-hello", "refusal")))
}

// delayedConn is a net.Conn that delays every write.
type delayedConn struct {
	net.Conn
	delay time.Duration
}

func (s delayedConn) Write(b []byte) (int, error) {
	time.Sleep(s.delay)
	return s.Conn.Write(b)
}

// TestClockOffset checks that both sides estimate the clock offset to within
// half the round-trip time.
func TestClockOffset(t *testing.T) {
	for _, ahead := range []time.Duration{0, time.Hour, -3 * time.Second, -200 * 365 * 24 * time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			server := local(2)
			server.Now = func() time.Time { return time.Now().Add(ahead) }
			cn, sn := net.Pipe()
			defer cn.Close()
			defer sn.Close()
			o := runHandshake(
				delayedConn{cn, 30 * time.Millisecond},
				delayedConn{sn, 10 * time.Millisecond},
				local(1),
				server,
				PurposeCalls,
				0,
				nil,
			)
			require.NoError(t, o.clientErr)
			require.NoError(t, o.serverErr)
			want := min(max(ahead, -maxClockDiff), maxClockDiff)
			require.Equal(t, 40*time.Millisecond, o.client.RTT)
			require.Equal(t, 40*time.Millisecond, o.server.RTT)
			require.InDelta(t, float64(want), float64(o.client.ClockOffset), float64(o.client.RTT/2))
			require.InDelta(t, float64(-want), float64(o.server.ClockOffset), float64(o.server.RTT/2))
		})
	}
	// Extreme timestamps from the peer must not overflow.
	require.Equal(t, maxClockDiff, clockDiff(1<<62, 0))
	require.Equal(t, -maxClockDiff, clockDiff(0, 1<<62))
}

func TestHandshakeErrorText(t *testing.T) {
	require.Equal(t, "peercache: handshake: refused by peer: secret mismatch: why",
		(&HandshakeError{Code: RefusedSecret, Text: "why", Remote: true}).Error())
	require.Equal(t, "peercache: handshake: connection failed: EOF", (&HandshakeError{Err: io.EOF}).Error())
	require.Equal(t, "code 99", HandshakeCode(99).String())
	require.Equal(t, "refused", RefusedOther.String())
	require.Equal(t, "probe", PurposeProbe.String())
	require.Equal(t, "purpose 9", Purpose(9).String())
}
