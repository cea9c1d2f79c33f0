package peer

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// minBandwidth is the assumed minimum link speed in bytes per second. It is used for
// transfers whose progress cannot be observed.
const minBandwidth = 64 << 10

// MaxTransferTime returns the time needed to send size bytes at minBandwidth.
func MaxTransferTime(size int) time.Duration {
	return time.Duration(size) * time.Second / minBandwidth
}

// IsBulk reports whether a body of size bytes must use the bulk connection.
func IsBulk(size int) bool { return size > mux.MaxFrameBody }

// hasBulkResponse reports whether the response to op is a page of entries,
// which must use the bulk connection.
func hasBulkResponse(op uint8) bool {
	return op == protocol.OpSync || op == protocol.OpSnapshot || op == protocol.OpLinearSnapshot
}

// minPageWindow is the number of bytes of pages that may be in flight despite delays, unless
// consensus leases need a shorter queue. It keeps a transfer moving on a link with much
// jitter, or with a queue that other traffic has filled. On the slowest supported link,
// this amount delays other traffic by about 130 ms.
const minPageWindow = 128 << 10

// isPaced reports whether the large bodies of op must not fill the queue of a slow link.
// Pages are always paced, because a shard transfer would otherwise delay all calls on the
// link until they time out. Any relayed call may carry a page.
func (p *Pool) isPaced(op uint8) bool {
	return p.link.Paced || hasBulkResponse(op) || op == protocol.OpForward
}

// maxLargeWriteBytes limits the total size of the large writes that this node,
// as their coordinator, has in flight to one member. A write that exceeds the
// limit by itself is sent alone. The member's receive budget is twice this
// size. That always leaves room for replication traffic, which must never queue
// behind these writes.
const maxLargeWriteBytes = 32 << 20

// AcquireLargeWrite blocks until a large write of size bytes may be sent to m.
// The caller must call release when the write finishes.
func (p *Pool) AcquireLargeWrite(ctx context.Context, m ring.Member, size int) (release func(), err error) {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return nil, err
	}
	weight := int64(min(size, maxLargeWriteBytes))
	if err := r.largeWrites.Acquire(ctx, weight); err != nil {
		return nil, fmt.Errorf("%w: too many large writes in flight to %s: %w", protocol.ErrUnavailable, m, err)
	}
	return func() { r.largeWrites.Release(weight) }, nil
}

// SinceTransfer returns the time since data last arrived on a connection that may
// carry a large request to m: its calls or bulk connection, or the bulk connection
// to its relay.
func (p *Pool) SinceTransfer(m ring.Member) time.Duration {
	r := p.Find(m.Incarnation)
	if r == nil {
		return time.Hour
	}
	since := time.Since(r.Bulk.lastHeard())
	if conn := r.Calls.Live.Load(); conn != nil {
		since = min(since, conn.SinceLastRead())
	}
	if via := r.relay.Load(); via != nil {
		if relay := p.Find(via.Incarnation); relay != nil {
			since = min(since, time.Since(relay.Bulk.lastHeard()))
		}
	}
	return since
}

// SinceLastChunk returns the time since a large message last made progress on a
// connection that carries reads to the member with the given incarnation. A shard
// transfer alone does not count, because it brings no caller closer to its value.
func (p *Pool) SinceLastChunk(member uint64) time.Duration {
	since := time.Hour
	r := p.Find(member)
	if r == nil {
		return since
	}
	if conn := r.Calls.Live.Load(); conn != nil {
		since = conn.SinceLastChunk()
	}
	if conn := r.Bulk.Live.Load(); conn != nil && r.bulkReads.Load() > 0 {
		since = min(since, conn.SinceLastChunk())
	}
	return since
}

// SinceBulkChunk returns the time since any large message, such as a page of a shard transfer,
// last made progress on the direct bulk connection to m.
func (p *Pool) SinceBulkChunk(m ring.Member) time.Duration {
	if r := p.Find(m.Incarnation); r != nil {
		if conn := r.Bulk.Live.Load(); conn != nil {
			return conn.SinceLastChunk()
		}
	}
	return time.Hour
}

// bulkReplyLimit is the Limit of a request that fetches a stored value over the bulk
// connection. Pings use another connection, and do not show that this one is half-open.
const bulkReplyLimit = 500 * time.Millisecond

// bulkActiveWindow limits when a read may go straight to the bulk connection:
// the connection must have received data within this window. Such a read is not
// hedged, so the peer must be known to be alive.
const bulkActiveWindow = 10 * time.Millisecond

// largeKeys is a direct-mapped table of the hashes of keys for which a peer
// returned large values. A colliding key overwrites the earlier one.
type largeKeys [1024]atomic.Uint32

func (l *largeKeys) slot(hash uint64) (slot *atomic.Uint32, tag uint32) {
	return &l[hash%uint64(len(l))], uint32(hash>>16) | 1
}

// GetLarge sends the request g over the direct bulk connection to m, for a value
// that is probably large. hash is the hash of the key. The request is not hedged, so
// GetLarge returns context.Canceled if the connection is silent for a quarter of the
// time until the deadline of ctx.
func (p *Pool) GetLarge(ctx context.Context, m ring.Member, g *protocol.Get, hash uint64) (mux.Reply, error) {
	r, err := p.peer(m)
	if err != nil {
		return mux.Reply{}, err
	}
	p.forceAcquire(r)
	defer p.release(r)
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline)/4 < bulkReplyLimit {
		var stop func()
		ctx, stop = r.Bulk.untilSilent(ctx, max(time.Until(deadline)/4, p.HedgeDelay(m)))
		defer stop()
	}
	watched, w := p.watch(ctx, r, &r.Bulk, Wait{Silence: p.Timeouts.SilenceTimeout, Limit: bulkReplyLimit})
	reply, err := p.send(watched, r, &r.Bulk, mux.Request{Op: protocol.OpGet, Body: g.Append(nil)}, w.onProgress)
	err = w.finish(err)
	p.countResult(ctx, r, err)
	if r.largeKeys.Load() == nil {
		r.largeKeys.CompareAndSwap(nil, new(largeKeys))
	}
	slot, tag := r.largeKeys.Load().slot(hash)
	if IsBulk(len(reply.Body)) {
		slot.Store(tag)
	} else {
		slot.CompareAndSwap(tag, 0)
	}
	return reply, err
}

// untilSilent returns a child of ctx that is canceled once c has received nothing for d.
// The caller must call stop.
func (c *connector) untilSilent(ctx context.Context, d time.Duration) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	timer := time.AfterFunc(d, func() {
		defer cancel()
		for ctx.Err() == nil && time.Since(c.lastHeard()) < d {
			task.Sleep(ctx, d-time.Since(c.lastHeard()))
		}
	})
	return ctx, func() {
		timer.Stop()
		cancel()
	}
}

// ExpectsLarge reports whether the key with the given hash should be requested with
// GetLarge, which saves a round trip if its value is still large.
func (p *Pool) ExpectsLarge(m ring.Member, hash uint64) bool {
	r := p.Find(m.Incarnation)
	if r == nil || r.largeKeys.Load() == nil {
		return false
	}
	slot, tag := r.largeKeys.Load().slot(hash)
	return slot.Load() == tag && time.Since(r.Bulk.lastHeard()) < bulkActiveWindow
}

// BulkReceived returns the number of bytes received on the outbound bulk connections
// that are currently open.
func (p *Pool) BulkReceived() (received int64) {
	for _, r := range p.All() {
		if conn := r.Bulk.Live.Load(); conn != nil {
			received += conn.Stats().BytesIn
		}
	}
	return received
}
