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

// leaveTime bounds how long Shutdown waits for the others to hear of it.
const leaveTime = time.Second

// Shutdown leaves the cluster: it waits until the members that will own what
// this node owns hold it, for as long as they copy it and 30 seconds more at most (for Linearizable caches 30 in all),
// takes the node out of every table, finishes the requests under way, closes it, and
// writes the last file of [Config].SnapshotDir, as long as the disk takes it. The error says which members did not take over in time. When ctx ends first
// the node is closed at once and ctx's error returned; a Close meanwhile does the
// same with [ErrClosed].
//
// The contexts of loaders and of other functions of the program end with the node.
// Shutdown waits for those that have not returned, until ctx ends and at most 30
// seconds, and its error then says which they are. So one of them had better call
// Close, which waits less: Shutdown waits for its caller as well.
//
// Further calls wait for the first call of Shutdown or Close to end and return
// nil, or ctx's error when that ends before.
func (n *Node) Shutdown(ctx context.Context) error {
	if !n.ending.CompareAndSwap(false, true) {
		select {
		case <-n.ended:
			return nil
		case <-ctx.Done():
		}
		select {
		case <-n.ended: // whatever became of ctx
			return nil
		default:
			return protocol.Errorf("shutdown: %w: another one is under way", ctx.Err())
		}
	}
	defer close(n.ended)
	defer n.restarter.Close()
	n.restarter.BeginShutdown()
	var failed error
	if n.local.Ctx.Err() == nil {
		failed = n.leave(ctx)
	}
	n.close()
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(n.hurried, cancel)
	defer stop()
	if err := n.restarter.SaveFinal(waiting); err != nil {
		failed = errors.Join(failed, err)
	}
	pending := n.local.Callbacks.Wait(waiting, task.ShutdownGrace)
	if pending != "" { // what heeds its context needs a moment
		pending = n.local.Callbacks.Wait(context.Background(), task.ReturnGrace)
	}
	if pending == "" {
		return failed
	}
	n.local.Log.Warn("closed while functions of the program run", "pending", pending)
	if ctx.Err() != nil && !errors.Is(failed, ctx.Err()) {
		return errors.Join(failed, protocol.Errorf("shutdown: %w: %s", ctx.Err(), pending))
	}
	return errors.Join(failed, fmt.Errorf("peercache: shutdown: %s", pending))
}

// leave is the graceful part of Shutdown.
func (n *Node) leave(ctx context.Context) error {
	n.membership.SetState(ring.Leaving)
	g := n.membership.Gossip()
	if g == nil {
		return nil
	}
	leaving, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(n.local.Ctx, cancel)
	defer stop()
	within := func(d time.Duration, f func(context.Context) error) error {
		bound, cancel := context.WithTimeout(leaving, d)
		defer cancel()
		return f(bound)
	}
	n.refreshed(leaving)
	var strong error
	var leave sync.WaitGroup
	leave.Go(func() { strong = within(task.ShutdownGrace, n.linear.Leave) })
	handover := n.shards.Handoff(leaving)
	leave.Wait()
	handover = cmp.Or(handover, strong)
	// From here on the others may write without this node. So it takes itself
	// out of its own table first, and asks them as a client does.
	n.backup.BeginLeave()
	n.membership.MarkLeft()
	n.refreshed(leaving)
	failed := within(leaveTime, g.Leave) != nil
	within(leaveTime, n.peers.Inbound.Drain)
	within(leaveTime, n.replicator.Drain) // what was loaded until now
	within(leaveTime, func(ctx context.Context) error { n.shards.FlushReads(ctx); return nil })
	switch {
	case ctx.Err() != nil && (failed || handover != nil):
		return protocol.Errorf("shutdown: %w", ctx.Err())
	case n.local.Ctx.Err() != nil && (failed || handover != nil):
		return ErrClosed
	default:
		return handover
	}
}

// Close stops the node at once, as a crash would: the others find out by
// themselves. It ends the contexts of loaders and of other functions of the
// program, closes all connections, and waits until all goroutines of the node's own
// have ended. For functions of the program that have not returned it waits one
// second more, then logs a warning that names them, and leaves them alone: what they
// return is dropped, and callers that waited for it get [ErrClosed]. So any of them
// may call it.
//
// Close returns nil. Further calls wait for the first call of Shutdown or Close to
// end.
func (n *Node) Close() error {
	n.local.Tasks.Cancel() // ends a Shutdown under way
	n.hurry()
	if !n.ending.CompareAndSwap(false, true) {
		<-n.ended
		return nil
	}
	defer close(n.ended)
	defer n.restarter.Close()
	n.close()
	if pending := n.local.Callbacks.Wait(context.Background(), task.CloseGrace); pending != "" {
		n.local.Log.Warn("closed while functions of the program run", "pending", pending)
	}
	return nil
}

// close ends all that the node does but for calls of the program's functions.
func (n *Node) close() {
	n.local.Tasks.Close()
	if n.web != nil {
		ended := task.Call(n.local.Callbacks, task.Func{Name: "the Listener's Close"}, n.web.Close, n.reportPanic)
		task.Await(n.local.Ctx, ended, task.CloseGrace)
	}
	for _, f := range n.store.Namespaces.Registrations() {
		f.ResizeNear(0) // a closed node answers nothing any more
	}
	n.peers.Close()
	n.peers.Inbound.Close()
	if g := n.membership.Gossip(); g != nil {
		g.Close()
	}
	n.local.Tasks.Wait()
	if g := n.membership.Gossip(); g != nil {
		g.Close() // a node that announced itself just now
	}
	n.local.View.Notify()
}
