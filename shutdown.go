package peercache

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// leaveTimeout limits each of the final steps of Shutdown: announcing the
// departure, and draining requests and replication.
const leaveTimeout = time.Second

// loadDrainTimeout limits the time that Shutdown waits for loads in progress.
// The callers of a load that takes longer start over on the new primary.
const loadDrainTimeout = 3 * time.Second

// Shutdown leaves the cluster gracefully, without losing data. It hands this
// node's shards off to their new owners, removes the node from all routing
// tables, finishes the requests in flight, and closes the node. It then writes
// a final snapshot if [Config].SnapshotDir is set.
//
// The handoff continues as long as it makes progress, and times out after 30
// seconds without progress. The error names the members that did not take over in
// time. The snapshot likewise continues as long as the disk accepts data. If ctx
// is done first, Shutdown closes the node immediately and returns the context's
// error. A concurrent Close has the same effect and makes Shutdown return
// [ErrClosed].
//
// Shutdown works even if the node no longer accepts connections, as after
// [net/http.Server.Shutdown] or behind a draining proxy. It returns [ErrUnavailable]
// if the node has lost contact with at least half of the cluster and has acknowledged
// writes since. Unless the missing members have really died, they keep serving the
// older values; see Config.MinClusterSize. Shutdown does not return this error if
// the members were lost one at a time, or if new members have made this node's
// side the majority.
//
// Before it closes the node, Shutdown waits up to three seconds for the loads of
// keys for which the node was the primary, so that their callers on other members
// need not start over.
//
// Closing the node cancels the contexts of loaders and other callbacks.
// Shutdown waits for them to return until ctx is done, for at most 30 seconds,
// and names the callbacks that are still running in its error. A callback that
// needs to stop the node should call [Node.Close], because Shutdown would wait
// for its own caller. Finally, Shutdown flushes the log, even if ctx is done; see
// [Config].Logger.
//
// Later calls wait for the first Shutdown or Close to finish and return nil, or
// return the context's error if ctx is done first.
func (n *Node) Shutdown(ctx context.Context) error { return n.impl.Shutdown(ctx) }

func (n *node) Shutdown(ctx context.Context) error {
	if !n.closing.CompareAndSwap(false, true) {
		select {
		case <-n.closed:
			return nil
		case <-ctx.Done():
		}
		select {
		case <-n.closed: // prefer success if both channels are ready
			return nil
		default:
			return protocol.Errorf("shutdown: %w: another shutdown is in progress", ctx.Err())
		}
	}
	defer close(n.closed)
	defer n.local.LogQueue.Close()
	defer n.restarter.Close()
	defer n.store.Close() // after the final snapshot
	n.restarter.BeginShutdown()
	var shutdownErr error
	if n.local.Ctx.Err() == nil {
		shutdownErr = n.leave(ctx)
	}
	n.close()
	waitCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(n.abortCtx, cancel)
	defer stop()
	if err := n.restarter.SaveFinal(waitCtx); err != nil {
		shutdownErr = errors.Join(shutdownErr, err)
	}
	pending := n.local.Callbacks.Wait(waitCtx, task.ShutdownGrace)
	if pending != "" { // give callbacks a moment to react to their canceled contexts
		pending = n.local.Callbacks.Wait(context.Background(), task.ReturnGrace)
	}
	if pending == "" {
		return shutdownErr
	}
	n.local.Log.Warn("node closed with callbacks still running", "pending", pending)
	if ctx.Err() != nil && !errors.Is(shutdownErr, ctx.Err()) {
		return errors.Join(shutdownErr, protocol.Errorf("shutdown: %w: %s", ctx.Err(), pending))
	}
	return errors.Join(shutdownErr, fmt.Errorf("peercache: shutdown: %s", pending))
}

// leave hands off this node's shards, announces its departure, and drains the
// requests in flight.
func (n *node) leave(ctx context.Context) error {
	n.leases.StopHolding()
	n.membership.SetState(ring.Leaving)
	g := n.membership.Gossip()
	if g == nil {
		return nil
	}
	leaveCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(n.local.Ctx, cancel)
	defer stop()
	withTimeout := func(d time.Duration, f func(context.Context) error) error {
		timeoutCtx, cancel := context.WithTimeout(leaveCtx, d)
		defer cancel()
		return f(timeoutCtx)
	}
	n.awaitRefresh(leaveCtx)
	var linearErr error
	var wg sync.WaitGroup
	wg.Go(func() { linearErr = n.linear.Leave(leaveCtx) })
	handoffErr := n.shards.Handoff(leaveCtx)
	wg.Wait()
	handoffErr = errors.Join(cmp.Or(handoffErr, linearErr), n.membership.AwaitDelivery(leaveCtx))
	// From now on, other members may write without replicating to this node, so
	// its data may become stale. The node therefore first removes itself from
	// its own routing table. Like a client, it then sends its remaining
	// requests to the other members.
	n.backup.BeginLeave()
	n.membership.MarkLeft()
	n.awaitRefresh(leaveCtx)
	failed := withTimeout(leaveTimeout, g.Leave) != nil
	// Finish the loads before draining the connections. A peer that runs a load for
	// this node sends the result in a new request, which a draining connection refuses.
	withTimeout(loadDrainTimeout, n.loader.Drain)
	withTimeout(leaveTimeout, n.peers.Inbound.Drain)
	withTimeout(leaveTimeout, n.replicator.Drain) // finish replicating loaded values
	withTimeout(leaveTimeout, func(ctx context.Context) error { n.shards.FlushReads(ctx); return nil })
	n.linear.Retire(leaveCtx)
	switch {
	case ctx.Err() != nil && (failed || handoffErr != nil):
		return protocol.Errorf("shutdown: %w", ctx.Err())
	case n.local.Ctx.Err() != nil && (failed || handoffErr != nil):
		return ErrClosed
	default:
		return handoffErr
	}
}

// Close stops the node immediately, without handing off its data. The other
// members treat this like a crash. Use [Node.Shutdown] to leave gracefully.
//
// Close cancels the contexts of loaders and other callbacks, closes all
// connections, waits for the node's goroutines to exit, and frees the stored
// entries. It waits up to one more second for running callbacks, and then logs a
// warning that names them. The callbacks' results are discarded, and callers
// that were waiting for them get [ErrClosed]. A loader or callback may
// therefore call Close. Finally, Close flushes the log; see [Config].Logger.
//
// Close always returns nil. Later calls wait for the first Shutdown or Close to
// finish.
func (n *Node) Close() error { return n.impl.Close() }

func (n *node) Close() error {
	n.local.Tasks.Cancel() // interrupts a Shutdown in progress
	n.abort()
	if !n.closing.CompareAndSwap(false, true) {
		<-n.closed
		return nil
	}
	defer close(n.closed)
	defer n.local.LogQueue.Close()
	defer n.restarter.Close()
	n.close()
	n.store.Close()
	if pending := n.local.Callbacks.Wait(context.Background(), task.CloseGrace); pending != "" {
		n.local.Log.Warn("node closed with callbacks still running", "pending", pending)
	}
	return nil
}

// close stops the node's goroutines and closes its connections. It does not
// wait for user callbacks.
func (n *node) close() {
	n.leases.StopHolding()
	n.local.Tasks.Close()
	if n.server != nil {
		name := task.Func{Name: "the Listener's Close"}
		ended := task.Call(n.local.Callbacks, name, n.server.Close, n.local.LogPanic)
		task.Await(n.local.Ctx, ended, task.CloseGrace)
	}
	n.memory.Rebalance() // disables the near caches, which must not serve hits after Close
	n.peers.Close()
	n.peers.Inbound.Close()
	if g := n.membership.Gossip(); g != nil {
		g.Close()
	}
	n.local.Tasks.Wait()
	if g := n.membership.Gossip(); g != nil {
		g.Close() // gossip may have started while the tasks were stopping
	}
	n.local.View.Notify()
}
