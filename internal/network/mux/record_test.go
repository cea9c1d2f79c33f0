package mux

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// recordPair performs a handshake and returns the two encrypted connections, a
// and b. They are not connected to each other: the test reads and injects their
// raw records through belowA and belowB.
func recordPair(t testing.TB, client, server Local) (a, b net.Conn, belowA, belowB net.Conn) {
	return tappedRecordPair(t, client, server, func(byte, []byte) {})
}

// tappedRecordPair is like recordPair, but passes each handshake message to
// onMessage.
func tappedRecordPair(
	t testing.TB,
	client, server Local,
	onMessage func(kind byte, body []byte),
) (a, b net.Conn, belowA, belowB net.Conn) {
	var mu sync.Mutex
	ca, cb := net.Pipe()
	sa, sb := net.Pipe()
	t.Cleanup(func() {
		for _, c := range []net.Conn{ca, cb, sa, sb} {
			c.Close()
		}
	})
	done := make(chan struct{})
	var pass sync.WaitGroup
	copyMessages := func(to, from net.Conn, count int) {
		for range count {
			kind, body, err := readAnyMessage(from)
			mu.Lock()
			onMessage(kind, bytes.Clone(body))
			mu.Unlock()
			if err != nil || sendMessage(to, kind, body) != nil {
				return
			}
		}
	}
	pass.Go(func() { copyMessages(sa, cb, 2) })
	pass.Go(func() { copyMessages(cb, sa, 2) })
	var served *Session
	var serverErr error
	go func() {
		defer close(done)
		served, serverErr = ServerHandshake(sb, time.Now().Add(5*time.Second), server, nil)
	}()
	session, err := ClientHandshake(ca, time.Now().Add(5*time.Second), client, PurposeCalls, 0)
	<-done
	require.NoError(t, err)
	require.NoError(t, serverErr)
	pass.Wait()
	return session.Conn, served.Conn, cb, sa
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
	older := local(1, func(l *Local) { l.Secret, l.AcceptSecrets = "older", []string{"newer"} })
	newer := local(2, func(l *Local) { l.Secret, l.AcceptSecrets = "newer", []string{"older"} })
	for name, sides := range map[string][2]Local{
		"one secret": {local(1), local(2)}, "old secret dials new": {older, newer},
		"new secret dials old": {newer, older},
	} {
		t.Run(name, func(t *testing.T) {
			sizes := []int{
				0, 1, 100, minRawBuffer,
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
		"length too small": {0, func(r [][]byte) []byte { return []byte{0, recordTagSize, 1, 2, 3} }},
		"length too large": {0, func(r [][]byte) []byte { return append([]byte{0xff, 0xff}, make([]byte, 1<<16)...) }},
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

// TestReflectedRecords checks that a connection rejects its own records.
func TestReflectedRecords(t *testing.T) {
	a, _, belowA, _ := recordPair(t, local(1), local(2))
	_, err := deliverRecords(a, belowA, captureRecords(t, a, belowA, []byte("hello")))
	require.ErrorIs(t, err, ErrTampered)
}

// TestForwardSecrecy checks that an eavesdropper who learns the secret later
// cannot decrypt recorded traffic.
func TestForwardSecrecy(t *testing.T) {
	messages := make(map[byte][]byte)
	a, _, belowA, _ := tappedRecordPair(t, local(1), local(2), func(kind byte, body []byte) { messages[kind] = body })
	record := captureRecords(t, a, belowA, []byte("hello"))
	s := handshake{local: local(3), clientAuth: messages[msgProof]}
	s.setTranscript(Version2, messages[msgClientHello], messages[msgServerHello])
	_, known, failed := s.openAuth(roleClient, messages[msgProof])
	require.Nil(t, failed)
	require.True(t, known, "recorded authMessage must verify with the secret")
	key, err := newRecordKey(s.local.Secret, nil, roleClient, s.fullTranscript(messages[msgAccept]))
	require.NoError(t, err)
	_, err = key.open(nil, record)
	require.ErrorIs(t, err, ErrTampered)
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

// TestRecordKeyRotation checks that both sides switch to the same new key after
// recordsPerKey records.
func TestRecordKeyRotation(t *testing.T) {
	keys := make([]*recordKey, 2)
	for i := range keys {
		var err error
		keys[i], err = newRecordKey("secret", nil, "client", digest{1})
		require.NoError(t, err)
		keys[i].used = recordsPerKey - 1
	}
	first := bytes.Clone(keys[0].key)
	for i := range 3 {
		record, err := keys[0].seal(nil, []byte{byte(i)})
		require.NoError(t, err)
		got, err := keys[1].open(nil, record)
		require.NoError(t, err)
		require.Equal(t, []byte{byte(i)}, got)
	}
	require.NotEqual(t, first, keys[0].key)
	require.EqualValues(t, 2, keys[0].used)
}

// TestChannelBinding checks that records are not used over a secure channel,
// and that both sides must have the same channel binding.
func TestChannelBinding(t *testing.T) {
	with := func(incarnation uint64, channel string) Local {
		return local(incarnation, func(l *Local) { l.ChannelBinding = []byte(channel) })
	}
	o := runPipeHandshake(with(1, "tls"), with(2, "tls"), PurposeCalls, 0, nil)
	require.NoError(t, o.clientErr)
	require.False(t, usesRecords(o.client.Conn))
	require.False(t, usesRecords(o.server.Conn))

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
	t.Run("without a secret", func(t *testing.T) {
		plain := func(l *Local) { l.Secret, l.ChannelBinding = "", []byte("one") }
		o := runPipeHandshake(local(1, plain), local(2, func(l *Local) { l.Secret = "" }), PurposeCalls, 0, nil)
		require.NoError(t, o.clientErr)
		require.False(t, usesRecords(o.client.Conn))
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

// FuzzRecords reads arbitrary bytes as records. Only authentic content may be
// returned, and the buffer must stay within maxRawBuffer.
func FuzzRecords(f *testing.F) {
	key, err := newRecordKey("secret", nil, "client", digest{})
	require.NoError(f, err)
	record, err := key.seal(nil, []byte("hello"))
	require.NoError(f, err)
	f.Add(record, uint16(3))
	f.Add(binary.BigEndian.AppendUint16(nil, maxRecord+recordTagSize), uint16(1))
	f.Add([]byte{0, recordTagSize}, uint16(9))
	f.Fuzz(func(t *testing.T, data []byte, step uint16) {
		key, err := newRecordKey("secret", nil, "client", digest{})
		require.NoError(t, err)
		o := opener{key: key}
		from := &stepReader{data, int(step%4096) + 1}
		var got []byte
		for p := make([]byte, int(step%100)+1); ; {
			n, err := o.read(from, p)
			got = append(got, p[:n]...)
			if err != nil {
				break
			}
		}
		require.LessOrEqual(t, len(o.raw), maxRawBuffer)
		if len(got) > 0 {
			require.Equal(t, "hello", string(got))
		}
	})
}

// stepReader is an io.Reader that returns at most size bytes per read.
type stepReader struct {
	left []byte
	size int
}

func (s *stepReader) Read(p []byte) (int, error) {
	if len(s.left) == 0 {
		return 0, io.EOF
	}
	n := copy(p, s.left[:min(s.size, len(s.left))])
	s.left = s.left[n:]
	return n, nil
}

func usesRecords(conn net.Conn) bool {
	_, ok := conn.(*recordConn)
	return ok
}
