package repair

import (
	"bytes"
	"compress/flate"
	"context"
	"io"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/peer"
)

const (
	// idleBytesPerSecond limits the total rate of a node's outgoing transfers.
	idleBytesPerSecond = 256 << 20
	// busyBytesPerSecond replaces idleBytesPerSecond while the node is busy.
	busyBytesPerSecond = 32 << 20
	// busyInFlight is the number of in-flight requests above which a node is
	// busy.
	busyInFlight = 32
	// busyRate is the number of requests per second above which a node is busy.
	busyRate = 5000
	// rateWindow is the minimum interval over which the request rate is
	// measured.
	rateWindow = 100 * time.Millisecond

	// progressInterval is the interval between progress replies to a peer whose
	// request is being throttled.
	progressInterval = time.Second

	// minDeflateSize is the size in bytes below which pages are not compressed.
	minDeflateSize = 4 << 10
	// deflateSampleSize is the number of bytes that are compressed as a sample
	// to decide whether to compress a page.
	deflateSampleSize = 4 << 10
)

// A rateLimiter limits the bandwidth of shard transfers and snapshots. It is
// safe for concurrent use, and the zero value is ready to use.
type rateLimiter struct {
	mu        sync.Mutex // guards the fields below
	nextSend  time.Time  // earliest time for the next send
	sampledAt time.Time  // time of the last request rate sample
	served    int64      // total requests served at sampledAt
	rate      float64    // requests per second in the last window
}

// busy reports whether the node is under heavy load, given the number of
// requests in flight and the total number served since it started.
func (p *rateLimiter) busy(inFlight, served int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	if elapsed := now.Sub(p.sampledAt); elapsed >= rateWindow {
		p.rate = float64(served-p.served) / elapsed.Seconds()
		p.sampledAt = now
		p.served = served
	}
	return inFlight > busyInFlight || p.rate > busyRate
}

// wait blocks until size bytes may be sent or ctx ends. It calls onProgress
// every progressInterval while it waits.
func (p *rateLimiter) wait(ctx context.Context, size int, busy bool, onProgress func()) {
	rate := idleBytesPerSecond
	if busy {
		rate = busyBytesPerSecond
	}
	p.mu.Lock()
	now := time.Now()
	if p.nextSend.Before(now) {
		p.nextSend = now
	}
	delay := p.nextSend.Sub(now)
	p.nextSend = p.nextSend.Add(time.Duration(size) * time.Second / time.Duration(rate))
	p.mu.Unlock()
	for ; delay > 0 && ctx.Err() == nil; delay -= progressInterval {
		task.Sleep(ctx, min(delay, progressInterval))
		onProgress()
	}
}

const (
	bodyPlain    uint8 = 0
	bodyDeflated uint8 = 1 // followed by the uncompressed length
)

// deflate returns body prefixed with an encoding byte. It compresses the body
// if that saves enough space.
func deflate(body []byte) []byte {
	if len(body) >= minDeflateSize && compressesWell(body[:min(len(body), deflateSampleSize)]) {
		b := wire.AppendByte(make([]byte, 0, len(body)/2), bodyDeflated)
		b = deflateTo(wire.AppendUvarint(b, uint64(len(body))), body)
		if len(b) < len(body) {
			return b
		}
	}
	return append(wire.AppendByte(make([]byte, 0, len(body)+1), bodyPlain), body...)
}

// compressesWell reports whether compression shrinks part by more than a
// quarter.
func compressesWell(part []byte) bool { return len(deflateTo(nil, part)) < len(part)*3/4 }

// compressors pools flate writers, because each new writer allocates and zeroes
// more than a megabyte.
var compressors = sync.Pool{New: func() any {
	w, _ := flate.NewWriter(nil, flate.BestSpeed) // fails only for an invalid level
	return w
}}

func deflateTo(dst, body []byte) []byte {
	buf := bytes.NewBuffer(dst)
	w := compressors.Get().(*flate.Writer)
	defer compressors.Put(w)
	w.Reset(buf)
	w.Write(body) // writes to a bytes.Buffer cannot fail
	w.Close()
	w.Reset(nil) // release the buffer before pooling the writer
	return buf.Bytes()
}

// inflate decodes the output of deflate. It returns ErrPageTooLarge if a
// compressed body would expand to more than limit bytes.
func inflate(body []byte, limit int) ([]byte, error) {
	r := wire.NewReader(body)
	switch kind := r.Byte(); {
	case r.Err() != nil:
		return nil, peer.ErrMalformedPage
	case kind == bodyPlain:
		return r.Rest(), nil
	case kind == bodyDeflated:
		size := r.Uvarint()
		deflated := r.Rest()
		if r.End() != nil {
			return nil, peer.ErrMalformedPage
		}
		if size > uint64(limit) {
			return nil, peer.ErrPageTooLarge
		}
		var buf bytes.Buffer
		n, err := io.Copy(&buf, io.LimitReader(flate.NewReader(bytes.NewReader(deflated)), int64(size)+1))
		if err != nil || n != int64(size) {
			return nil, peer.ErrMalformedPage
		}
		return buf.Bytes(), nil
	default:
		return nil, peer.ErrMalformedPage
	}
}
