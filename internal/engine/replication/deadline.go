package replication

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// A write may be stamped until a time that its sender names, so that another owner
// can be asked after that. What is large may take longer to arrive. Its sender
// waits, as bytes flow; but these may have lain in a buffer since it gave up. So the
// owner asks, and the sender that still waits names another time.

// renewals are the large writes that came late to this node, which asked their senders.
type deadlineExtensions struct {
	mu   sync.Mutex
	byOp map[uint64]chan uint64 // guarded by mu; by the id of a request's first write; each gets one time
}

// askRenewal asks the sender of a large write that came late until when it may be
// stamped, and returns that, or 0.
//
//  1. A large write is on its way, and its sender gives it up, since nothing moves any more. 2. Another owner
//     takes it, and a later one. 3. The rest arrives.
func (wr *Writer) requestExtension(ctx context.Context, op uint64, progress func(mux.Reply) bool) (until uint64) {
	response := make(chan uint64, 1)
	r := &wr.extensions
	r.mu.Lock()
	if r.byOp == nil {
		r.byOp = make(map[uint64]chan uint64)
	}
	r.byOp[op] = response
	r.mu.Unlock()
	defer func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.byOp[op] == response {
			delete(r.byOp, op)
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

// renew tells an owner until when it may stamp a write.
func (wr *Writer) extendDeadline(ctx context.Context, owner ring.Member, op, until uint64) {
	wr.peers.Call(ctx, owner, mux.Request{Op: protocol.OpExtendDeadline, Body: protocol.EncodeExtendDeadline(op, until)}, nil)
}

// ServeRenew takes the answer of a write's sender.
func (wr *Writer) ServeExtendDeadline(req mux.Request) mux.Reply {
	op, until, err := protocol.ReadExtendDeadline(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	wr.extensions.mu.Lock()
	defer wr.extensions.mu.Unlock()
	response := wr.extensions.byOp[op]
	if response == nil {
		return mux.Reply{Code: protocol.ReplyAbsent}
	}
	delete(wr.extensions.byOp, op)
	response <- until
	return mux.Reply{}
}
