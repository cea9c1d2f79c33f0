package replication

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

// The coordinator gives each write a deadline. After the deadline, the primary
// must not execute the write, so the coordinator can safely fail over.
//
// A large write may still be in transit at its deadline. The coordinator keeps
// waiting as long as bytes are flowing. However, the primary cannot tell
// whether the coordinator is still waiting, or gave up while the bytes sat in a
// buffer. The primary therefore requests an extension, which the coordinator
// grants if it is still waiting.

// mayExtend reports whether a request of the given size may outlast its deadline in
// transit although the link is healthy.
func mayExtend(size int) bool { return size > mux.MaxFrameBody/8 }

// deadlineExtensions tracks the writes that arrived after their deadline and
// are waiting for the coordinator to grant a new one.
type deadlineExtensions struct {
	mu sync.Mutex
	// byOpID is keyed by the operation ID of a request's first write. Each
	// channel receives at most one deadline. It is guarded by mu.
	byOpID map[uint64]chan uint64
}

// requestExtension asks the coordinator of a large, late write for a new
// deadline. It returns the deadline, or 0 if none is granted. Executing the
// write without an extension would allow this race:
//
//  1. A large write stalls in transit, and its coordinator fails over.
//  2. Another owner applies the write, and then a newer write of the same key.
//  3. The rest of the original request arrives and overwrites the newer write.
func (wr *Writer) requestExtension(
	ctx context.Context, opID uint64, progress func(mux.Reply) bool,
) (until uint64) {
	response := make(chan uint64, 1)
	r := &wr.extensions
	r.mu.Lock()
	if r.byOpID == nil {
		r.byOpID = make(map[uint64]chan uint64)
	}
	r.byOpID[opID] = response
	r.mu.Unlock()
	defer func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.byOpID[opID] == response {
			delete(r.byOpID, opID)
		}
	}()
	late := mux.Reply{Code: protocol.ProgressExpired}
	wr.peers.Inbound.SetReplyFields(&late)
	if !progress(late) {
		return 0
	}
	timer := time.NewTimer(wr.local.Timeouts.Attempt)
	defer timer.Stop()
	select {
	case until = <-response:
	case <-timer.C:
	case <-ctx.Done():
	}
	return until
}

// extendDeadline sends a new deadline for a write request to the given owner.
// opID is the operation ID of the first write in the request.
func (wr *Writer) extendDeadline(ctx context.Context, owner ring.Member, opID, until uint64) {
	req := mux.Request{Op: protocol.OpExtendDeadline, Body: protocol.EncodeExtendDeadline(opID, until)}
	wr.peers.Call(ctx, owner, req, peer.Wait{})
}

// ServeExtendDeadline handles OpExtendDeadline. It passes the new deadline to
// the write that is waiting in requestExtension.
func (wr *Writer) ServeExtendDeadline(req mux.Request) mux.Reply {
	opID, until, err := protocol.ReadExtendDeadline(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	wr.extensions.mu.Lock()
	defer wr.extensions.mu.Unlock()
	response := wr.extensions.byOpID[opID]
	if response == nil {
		return mux.Reply{Code: protocol.ReplyAbsent}
	}
	delete(wr.extensions.byOpID, opID)
	response <- until
	return mux.Reply{}
}
