package mux

import (
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// Overhead of a TLS 1.3 record.
const (
	recordHeaderSize = 5
	recordTagSize    = 1 + 16 // content type and authentication tag
)

// recordPair performs a handshake and returns the two encrypted connections, a
// and b. They are not connected to each other: the test reads and injects their
// raw records through belowA and belowB.
func recordPair(t testing.TB, client, server Local) (a, b net.Conn, belowA, belowB net.Conn) {
	var cn, sn struct{ net.Conn }
	cn.Conn, sn.Conn = net.Pipe()
	o := runHandshake(&cn, &sn, client, server, PurposeCalls, 0, nil)
	require.NoError(t, o.clientErr)
	require.NoError(t, o.serverErr)
	cn.Conn, belowA = net.Pipe()
	sn.Conn, belowB = net.Pipe()
	t.Cleanup(func() {
		cn.Close()
		sn.Close()
	})
	return o.client.Conn, o.server.Conn, belowA, belowB
}

// captureRecords writes content to from and returns the resulting raw records.
func captureRecords(t testing.TB, from, below net.Conn, content []byte) []byte {
	t.Helper()
	written := make(chan error, 1)
	go func() {
		n, err := from.Write(content)
		if err == nil && n != len(content) {
			err = io.ErrShortWrite
		}
		written <- err
	}()
	records := (len(content) + recordPayloadSize - 1) / recordPayloadSize
	b := make([]byte, len(content)+records*(recordHeaderSize+recordTagSize))
	_, err := io.ReadFull(below, b)
	require.NoError(t, err)
	require.NoError(t, <-written)
	return b
}

// deliverRecords injects raw records and returns the decrypted data and the
// error that ended the read.
func deliverRecords(to, below net.Conn, records []byte) ([]byte, error) {
	go func() {
		below.Write(records)
		below.Close()
	}()
	return io.ReadAll(to)
}

// TestRecords checks that data of various sizes arrives intact in both
// directions, including during secret rotation.
func TestRecords(t *testing.T) {
	older := local(1, func(l *Local) {
		l.Secret = "older"
		l.AcceptSecrets = []string{"newer"}
	})
	newer := local(2, func(l *Local) {
		l.Secret = "newer"
		l.AcceptSecrets = []string{"older"}
	})
	for name, sides := range map[string][2]Local{
		"one secret": {local(1), local(2)}, "old secret dials new": {older, newer},
		"new secret dials old": {newer, older},
	} {
		t.Run(name, func(t *testing.T) {
			sizes := []int{
				0, 1, 100, 4 << 10, sealBatchSize,
				recordPayloadSize - 1, recordPayloadSize, recordPayloadSize + 1, 8<<20 + 3,
			}
			for _, size := range sizes {
				content := make([]byte, size)
				rand.NewChaCha8([32]byte{byte(size)}).Read(content)
				a, b, belowA, belowB := recordPair(t, sides[0], sides[1])
				records := captureRecords(t, a, belowA, content)
				if size > 16 {
					require.NotContains(t, string(records), string(content[:16]))
				}
				got, err := deliverRecords(b, belowB, records)
				require.NoError(t, err)
				require.True(t, bytes.Equal(content, got), "%d bytes", size)

				a, b, belowA, belowB = recordPair(t, sides[0], sides[1])
				got, err = deliverRecords(a, belowA, captureRecords(t, b, belowB, content))
				require.NoError(t, err)
				require.True(t, bytes.Equal(content, got), "%d bytes back", size)
			}
		})
	}
}

// TestTamperedRecords checks that a modified, replayed, dropped, reordered or
// forged record fails the connection, and that no later data is delivered.
func TestTamperedRecords(t *testing.T) {
	const size = 100
	const whole = recordHeaderSize + size + recordTagSize
	contents := [][]byte{bytes.Repeat([]byte{1}, size), bytes.Repeat([]byte{2}, size), bytes.Repeat([]byte{3}, size)}
	other, _, belowOther, _ := recordPair(t, local(1), local(2))
	elsewhere := captureRecords(t, other, belowOther, contents[0])
	type tamper struct {
		passed int // number of records delivered before the failure
		turn   func(r [][]byte) []byte
	}
	cases := map[string]tamper{
		"replayed":         {1, func(r [][]byte) []byte { return bytes.Join([][]byte{r[0], r[0], r[1]}, nil) }},
		"dropped":          {1, func(r [][]byte) []byte { return bytes.Join([][]byte{r[0], r[2]}, nil) }},
		"reordered":        {1, func(r [][]byte) []byte { return bytes.Join([][]byte{r[0], r[2], r[1]}, nil) }},
		"other connection": {1, func(r [][]byte) []byte { return bytes.Join([][]byte{r[0], elsewhere}, nil) }},
		"forged":           {1, func(r [][]byte) []byte { return append(bytes.Clone(r[0]), make([]byte, whole)...) }},
		"length too small": {0, func(r [][]byte) []byte { return []byte{23, 3, 3, 0, 3, 1, 2, 3} }},
		"length too large": {0, func(r [][]byte) []byte { return []byte{23, 3, 3, 0xff, 0xff} }},
	}
	for i := range whole {
		cases[fmt.Sprint("bit of byte ", i)] = tamper{1, func(r [][]byte) []byte {
			r[1][i] ^= 1 << (i % 8)
			return bytes.Join(r, nil)
		}}
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			a, b, belowA, belowB := recordPair(t, local(1), local(2))
			var records [][]byte
			for _, content := range contents {
				records = append(records, captureRecords(t, a, belowA, content))
			}
			got, err := deliverRecords(b, belowB, c.turn(records))
			// a corrupted length can make the record look truncated
			if !errors.Is(err, io.ErrUnexpectedEOF) {
				require.ErrorIs(t, err, ErrTampered)
			}
			require.Equal(t, bytes.Join(contents[:c.passed], nil), got)
			_, err = b.Read(make([]byte, 1))
			require.Error(t, err, "the error must be sticky")
		})
	}
}

// TestBurstOfRecords checks that Read returns the complete records of a burst
// without waiting for the last one, and reports that the last one is invalid.
func TestBurstOfRecords(t *testing.T) {
	for _, held := range []int{0, 1} {
		synctest.Test(t, func(t *testing.T) {
			a, b, belowA, belowB := recordPair(t, local(1), local(2))
			content := pattern(6 * recordPayloadSize)
			records := captureRecords(t, a, belowA, content)
			records[len(records)-1]++
			go belowB.Write(records[:len(records)-held])
			got := make([]byte, len(content))
			n, err := io.ReadAtLeast(b, got, 5*recordPayloadSize)
			require.NoError(t, err)
			requireBytes(t, content[:5*recordPayloadSize], got[:n])
			_, err = deliverRecords(b, belowB, records[len(records)-held:])
			require.ErrorIs(t, err, ErrTampered)
		})
	}
}

// TestReflectedRecords checks that a connection rejects its own records.
func TestReflectedRecords(t *testing.T) {
	a, _, belowA, _ := recordPair(t, local(1), local(2))
	_, err := deliverRecords(a, belowA, captureRecords(t, a, belowA, []byte("hello")))
	require.ErrorIs(t, err, ErrTampered)
}

// TestForwardSecrecy checks that the server requires TLS 1.3, in which every key
// exchange is ephemeral, and that it issues no session tickets.
func TestForwardSecrecy(t *testing.T) {
	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		cn, sn := tcpPair(t)
		go func() {
			defer sn.Close()
			_, _ = startTLS(sn, roleServer, NewCertificate)
		}()
		tickets := tls.NewLRUClientSessionCache(1)
		_, err := io.ReadAll(tls.Client(cn, &tls.Config{
			InsecureSkipVerify: true, ServerName: "peer", MaxVersion: version, ClientSessionCache: tickets,
		}))
		cn.Close()
		require.Equal(t, version == tls.VersionTLS13, err == nil, "version %x: %v", version, err)
		_, issued := tickets.Get("peer")
		require.False(t, issued)
	}
}

func TestInnerTLSParameters(t *testing.T) {
	a, _, _, _ := recordPair(t, local(1), local(2))
	state := a.(*tlsConn).session.ConnectionState()
	require.Contains(t, []tls.CurveID{tls.X25519, tls.CurveP256}, state.CurveID)
	cert := state.PeerCertificates[0]
	require.Empty(t, cert.Subject.String()+cert.Issuer.String())
	require.Empty(t, cert.Extensions, "the certificate must have no alternative names")
}

// TestTruncationAtARecordBoundary checks that a call fails if only the first
// record of its reply arrives.
func TestTruncationAtARecordBoundary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, belowA, belowB := recordPair(t, local(1), local(2))
		client := New(a, Options{})
		server := New(b, Options{Serve: echo})
		defer client.Close()
		defer server.Close()
		go io.Copy(belowB, belowA)
		go func() {
			defer belowA.Close()
			var header [recordHeaderSize]byte
			io.ReadFull(io.TeeReader(belowB, belowA), header[:])
			io.CopyN(belowA, belowB, int64(header[3])<<8|int64(header[4]))
		}()
		_, err := client.Call(t.Context(), Request{Op: 1, Body: pattern(2 * recordPayloadSize)}, nil)
		require.Error(t, err)
	})
}

// TestTruncatedRecords checks that a connection closed in the middle of a
// record returns io.ErrUnexpectedEOF.
func TestTruncatedRecords(t *testing.T) {
	for _, left := range []int{1, recordHeaderSize, recordHeaderSize + 20} {
		a, b, belowA, belowB := recordPair(t, local(1), local(2))
		_, err := deliverRecords(b, belowB, captureRecords(t, a, belowA, make([]byte, 100))[:left])
		require.ErrorIs(t, err, io.ErrUnexpectedEOF)
	}
}

// TestDeadlineWithinARecord checks that a read timeout in the middle of a
// record loses no data.
func TestDeadlineWithinARecord(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, belowA, belowB := recordPair(t, local(1), local(2))
		content := []byte("hello")
		records := captureRecords(t, a, belowA, content)
		got := make([]byte, 10)
		for _, part := range [][]byte{records[:1], records[1:10]} {
			require.NoError(t, b.SetReadDeadline(time.Now().Add(10*time.Millisecond)))
			go belowB.Write(part)
			_, err := b.Read(got)
			var timeout net.Error
			require.ErrorAs(t, err, &timeout)
			require.True(t, timeout.Timeout())
		}
		require.NoError(t, b.SetReadDeadline(time.Time{}))
		go belowB.Write(records[10:])
		n, err := b.Read(got)
		require.NoError(t, err)
		require.Equal(t, content, got[:n])
	})
}

// TestPeerThatDoesNotRead checks that neither the alert for an invalid record
// nor Close waits for the peer, with or without a blocked write.
func TestPeerThatDoesNotRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		a, b, belowA, _ := recordPair(t, local(1), local(2))
		go a.Write([]byte("blocked"))
		synctest.Wait()
		go belowA.Write(make([]byte, 100))
		_, err := a.Read(make([]byte, 1))
		require.ErrorIs(t, err, ErrTampered)
		require.NoError(t, a.Close())
		require.NoError(t, b.Close())
		require.Zero(t, time.Since(start))
	})
}

// TestControlRecords checks that the records which crypto/tls writes while
// reading are bounded, and precede the next batch.
func TestControlRecords(t *testing.T) {
	transport := tlsTransport{established: true}
	control := pattern(maxControlBytes + 1)
	_, err := transport.Write(control)
	require.NoError(t, err)
	_, err = transport.Write(control)
	require.ErrorIs(t, err, ErrSlow)
	transport.beginBatch([]byte("before"))
	_, err = transport.Write([]byte("after"))
	require.NoError(t, err)
	require.Equal(t, "before"+string(control)+"after", string(transport.endBatch()))
}

// TestChannelBinding checks that inner TLS is not used over a secure channel,
// and that both sides must have the same channel binding.
func TestChannelBinding(t *testing.T) {
	with := func(incarnation uint64, channel string) Local {
		return local(incarnation, func(l *Local) { l.ChannelBinding = []byte(channel) })
	}
	o := runPipeHandshake(with(1, "tls"), with(2, "tls"), PurposeCalls, 0, nil)
	require.NoError(t, o.clientErr)
	require.False(t, usesInnerTLS(o.client.Conn))
	require.False(t, usesInnerTLS(o.server.Conn))

	for name, sides := range map[string][3]string{
		"no TLS on the server": {"tls", "", "TLS is not end-to-end: peer uses TLS but this node does not"},
		"no TLS on the client": {"", "tls", "TLS is not end-to-end: this node uses TLS but the peer does not"},
		"man in the middle": {"one", "another",
			"TLS is not end-to-end: TLS is terminated by a proxy or attacker between the nodes"},
	} {
		t.Run(name, func(t *testing.T) {
			o := runPipeHandshake(with(1, sides[0]), with(2, sides[1]), PurposeCalls, 0, nil)
			require.Equal(t, RefusedChannel, o.clientCode())
			require.Equal(t, RefusedChannel, o.serverCode())
			require.ErrorContains(t, o.serverErr, sides[2])
		})
	}
	t.Run("binding unavailable", func(t *testing.T) {
		server := local(2, func(l *Local) { l.BindingUnavailable = true })
		o := runPipeHandshake(with(1, "tls"), server, PurposeCalls, 0, nil)
		require.NoError(t, o.clientErr)
		require.True(t, usesInnerTLS(o.client.Conn))
		require.True(t, usesInnerTLS(o.server.Conn))
	})
	t.Run("without a secret", func(t *testing.T) {
		plain := func(l *Local) {
			l.Secret = ""
			l.ChannelBinding = []byte("one")
		}
		o := runPipeHandshake(local(1, plain), local(2, func(l *Local) { l.Secret = "" }), PurposeCalls, 0, nil)
		require.NoError(t, o.clientErr)
		require.False(t, usesInnerTLS(o.client.Conn))
	})
}

// TestCallsOverRecords checks that calls work over an encrypted connection.
func TestCallsOverRecords(t *testing.T) {
	cn, sn := tcpPair(t)
	o := runHandshake(cn, sn, local(1), local(2), PurposeCalls, 0, nil)
	require.NoError(t, o.clientErr)
	server := New(o.server.Conn, Options{Serve: echo})
	defer server.Close()
	client := New(o.client.Conn, Options{})
	defer client.Close()
	for _, size := range []int{0, 1, 100, 64 << 10, 1 << 20, 5<<20 + 1} {
		body := make([]byte, size)
		rand.NewChaCha8([32]byte{1}).Read(body)
		reply, err := client.Call(t.Context(), Request{Op: 1, Body: body}, nil)
		require.NoError(t, err)
		require.True(t, bytes.Equal(body, reply.Body))
	}
}

// TestRecordsOverASlowLink checks that receiving records on a slow link does
// not trigger the keepalive timeout.
func TestRecordsOverASlowLink(t *testing.T) {
	testSlowLink(t, func(cn, sn net.Conn) (net.Conn, net.Conn) {
		o := runHandshake(cn, sn, local(1), local(2), PurposeBulk, 0, nil)
		require.NoError(t, o.clientErr)
		return o.client.Conn, o.server.Conn
	})
}

// FuzzRecords appends arbitrary bytes to a valid record. Only authentic content
// may be returned.
func FuzzRecords(f *testing.F) {
	f.Add([]byte{23, 3, 3, 0, 1, 0})
	f.Add([]byte{21, 3, 3, 0, 2, 1, 0})
	f.Fuzz(func(t *testing.T, data []byte) {
		a, b, belowA, belowB := recordPair(t, local(1), local(2))
		got, _ := deliverRecords(b, belowB, append(captureRecords(t, a, belowA, []byte("hello")), data...))
		require.Equal(t, "hello", string(got))
	})
}

func usesInnerTLS(conn net.Conn) bool {
	_, ok := conn.(*tlsConn)
	return ok
}
