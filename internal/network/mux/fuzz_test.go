package mux

import (
	"context"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
)

// FuzzConn feeds arbitrary bytes to a Conn that has a call in flight. The Conn
// must not panic, leak calls or exceed its memory limits.
func FuzzConn(f *testing.F) {
	frames := func(headers ...wire.Header) (b []byte) {
		for _, h := range headers {
			body := []byte("body")
			if h.Fields.BodySize != 0 {
				body = nil
			}
			b = wire.AppendFrame(b, &h, body, nil)
		}
		return b
	}
	const first = 1 << slotBits // ID of the Conn's first call
	large := wire.Fields{BodySize: 8}
	f.Add(
		frames(
			wire.Header{Kind: wire.KindRequest, Call: 1, Code: 1},
			wire.Header{Kind: wire.KindCancel, Call: 1},
			wire.Header{Kind: wire.KindPacket},
		),
	)
	f.Add(
		frames(
			wire.Header{Kind: wire.KindRequest, Call: 1, Fields: large},
			wire.Header{Kind: wire.KindChunk, Call: 1},
			wire.Header{Kind: wire.KindChunk, Call: 1},
		),
	)
	f.Add(
		frames(
			wire.Header{Kind: wire.KindReply, Call: first, Fields: large},
			wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: first},
			wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: first},
		),
	)
	f.Add(frames(wire.Header{Kind: wire.KindProgress, Call: first}, wire.Header{Kind: wire.KindReply, Call: first}))
	f.Add(
		frames(
			wire.Header{Kind: wire.KindError, Call: first},
			wire.Header{Kind: wire.KindGoaway},
			wire.Header{Kind: wire.KindGoaway, Flags: wire.FlagAck},
		),
	)
	f.Add(
		frames(
			wire.Header{Kind: wire.KindRequest, Fields: wire.Fields{BodySize: 1 << 40}},
			wire.Header{Kind: wire.KindRequest, Call: 2, Fields: wire.Fields{Deadline: time.Microsecond}},
		),
	)
	f.Add(unknownCriticalFrame(wire.KindRequest, 1))
	pieces := wire.AppendFrame(
		nil,
		&wire.Header{Kind: wire.KindRequest, Call: 1, Fields: wire.Fields{BodySize: 5 * minDirectRead}},
		nil,
		nil,
	)
	for range 2 {
		pieces = wire.AppendFrame(
			pieces,
			&wire.Header{Kind: wire.KindChunk, Call: 1},
			make([]byte, 5*minDirectRead/2),
			nil,
		)
	}
	f.Add(pieces)
	f.Add(pieces[:len(pieces)-minDirectRead])
	f.Add([]byte{255, 255, 255, 255, 0, 0})
	f.Fuzz(func(t *testing.T, data []byte) {
		cn, sn := net.Pipe()
		opts := Options{
			MaxFrame:    4 * minDirectRead,
			MaxBody:     fixedLimit(8 * minDirectRead),
			MaxInFlight: 8,
			MaxQueue:    16 << 10,
			Serve:       echo,
			Fast:        func(req *Request) (Reply, bool) { return Reply{Body: req.Body}, req.Op%2 == 1 },
			OnPacket:    func([]byte, uint64) {},
		}
		c := New(cn, opts)
		var wg sync.WaitGroup
		wg.Go(func() { _, _ = io.Copy(io.Discard, sn) })
		wg.Go(func() { _, _ = c.Call(context.Background(), Request{}, func(Reply) {}) })
		_, _ = sn.Write(data)
		s := c.Stats()
		require.LessOrEqual(t, s.Serving, opts.MaxInFlight)
		require.LessOrEqual(t, announcedBytes(c), 2*maxStreams*opts.MaxBody())
		sn.Close()
		wg.Wait() // the call has failed or received a reply
		c.Close()
		require.Error(t, c.Err())
		require.Zero(t, c.Stats().Calls)
		require.Zero(t, c.Stats().Serving-incompleteRequests(c))
	})
}

// incompleteRequests returns the number of inbound requests on c whose body
// never fully arrived.
func incompleteRequests(c *Conn) (n int) {
	for _, s := range c.requests.calls {
		if s.in != nil {
			n++
		}
	}
	return n
}

// FuzzServerHandshake feeds arbitrary bytes to a server that has a secret. The
// handshake must always fail.
func FuzzServerHandshake(f *testing.F) {
	c := record(f, local(1), local(2))
	f.Add(c.client)
	f.Add(c.server)
	f.Add([]byte("GET / HTTP/1.1\r\n\r\n"))
	f.Add([]byte{0, 1, msgProof})
	f.Fuzz(func(t *testing.T, data []byte) {
		_, err := runAgainstRecording(data, true, asServer(local(2)))
		require.Error(t, err)
		require.NotEmpty(t, err.Error())
	})
}

// FuzzClientHandshake feeds arbitrary bytes to a client that has a secret. The
// handshake must always fail.
func FuzzClientHandshake(f *testing.F) {
	c := record(f, local(1), local(2))
	f.Add(c.client)
	f.Add(c.server)
	f.Add(append([]byte{0, 6, msgRefusal}, "\x05\x01x\x01"...))
	f.Fuzz(func(t *testing.T, data []byte) {
		_, err := runAgainstRecording(data, true, asClient(local(1)))
		require.Error(t, err)
		require.NotEmpty(t, err.Error())
	})
}

// FuzzHello checks that any hello message that parses also round-trips.
func FuzzHello(f *testing.F) {
	h := hello{min: 1, max: 2, purpose: PurposeCalls, hasSecret: true, clock: 5}
	f.Add(h.append(nil))
	f.Fuzz(func(t *testing.T, data []byte) {
		any := func(uint16, uint16) bool { return true }
		var h, again hello
		if _, err := h.parse(data, any); err != nil {
			return
		}
		known, err := again.parse(h.append(nil), any)
		require.NoError(t, err)
		require.True(t, known)
		require.Equal(t, h, again)
	})
}

// FuzzAuthPayloads parses arbitrary authentication messages and payloads, and
// checks that any valid clientPayload round-trips.
func FuzzAuthPayloads(f *testing.F) {
	w := clientPayload{id: local(1).Self, expect: 4, clock: 5}
	f.Add(w.append(nil))
	f.Add(wire.AppendBytes(nil, make([]byte, 32)))
	f.Add(appendRefusal(nil, RefusedBusy, "text", &w.id))
	f.Fuzz(func(t *testing.T, data []byte) {
		var w, again clientPayload
		if w.parse(data) == nil {
			require.NoError(t, again.parse(w.append(nil)))
			require.Equal(t, w, again)
		}
		_, _ = parseProof(data)
		_, _ = parseIdentity(data)
		_ = parseRefusal(data)
	})
}
