package membership

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
)

const (
	digestPollMinBackoff = 5 * time.Millisecond // after a member did not see the same table; doubles up to mostAskAgain
	digestPollMaxBackoff = 50 * time.Millisecond
)

// AwaitReady waits until this node holds what it owns, at least so many members are active, and
// they see the same tables. 0 members: as many as there are.
func (ms *Membership) AwaitReady(ctx context.Context, members int) error {
	noWait := ctx.Err() != nil
	agreeCtx, stop := context.WithCancel(ctx)
	defer stop()
	var limit *time.Timer    // stops agreeing; nil: no member was asked yet
	var others []ring.Member // that do not see the same table
	for {
		changed := ms.local.View.Changed()
		v := ms.local.View.Load()
		if ms.local.Ctx.Err() != nil {
			return protocol.ErrClosed
		}
		others = nil
		if ms.ready() && v.Active() >= members {
			if noWait {
				return nil
			}
			if limit == nil {
				limit = time.AfterFunc(ms.local.Timeouts.Convergence, stop)
				defer limit.Stop()
			}
			others = ms.awaitAgreement(agreeCtx, v, changed)
			if ms.local.View.Load() == v && len(others) == 0 {
				return nil
			}
			if agreeCtx.Err() != nil && ctx.Err() == nil {
				ms.local.Log.Warn("ready, though members do not see the same table", "peers", fmt.Sprint(others))
				return nil
			}
		}
		select {
		case <-changed:
		case <-ms.local.Ctx.Done():
			return protocol.ErrClosed
		case <-ctx.Done():
			return protocol.Errorf("wait until ready: %w: %s", ctx.Err(), ms.notReadyReason(v, members, others))
		}
	}
}

// disagreeing asks the other members of a view until all of them see its tables, and
// returns those that do not when this node has another view, or ctx ends.
func (ms *Membership) awaitAgreement(ctx context.Context, v *cluster.View, changed <-chan struct{}) []ring.Member {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(ms.local.Ctx, cancel)()
	differ := make([]bool, len(v.Members))
	var wg sync.WaitGroup
	for i, m := range v.Members {
		if m.Incarnation == ms.local.Incarnation {
			continue
		}
		wg.Go(func() {
			for backoff := digestPollMinBackoff; ; backoff = min(2*backoff, digestPollMaxBackoff) {
				reply, err := ms.peers.Call(ctx, m.Member, mux.Request{Op: protocol.OpPing}, nil)
				differ[i] = err != nil || reply.Fields.Digest != v.Digest
				if !differ[i] || ctx.Err() != nil {
					return
				}
				task.Sleep(ctx, backoff)
			}
		})
	}
	all := make(chan struct{})
	go func() {
		wg.Wait()
		close(all)
	}()
	select {
	case <-all:
	case <-changed:
		cancel()
		<-all
	}
	var others []ring.Member
	for i, m := range v.Members {
		if differ[i] {
			others = append(others, m.Member)
		}
	}
	return others
}

// unready says for people why the node is not ready, or too few members are active.
func (ms *Membership) notReadyReason(v *cluster.View, members int, others []ring.Member) string {
	switch left := ms.shards.TransferCount(); {
	case len(others) > 0:
		return fmt.Sprintf("not all members see the same table as this node: %v", others)
	case ms.local.Skew.Skewed():
		return fmt.Sprintf("this node's clock is wrong: it is ahead of the others' by %v", ms.local.Skew.Offset().Round(time.Millisecond))
	case !ms.cfg.Client && !ms.cfg.Standalone && !ms.IsAnnounced():
		return "not announced: the node does not answer at the address it would advertise"
	case ms.ready() || ms.cfg.Client:
		active := fmt.Sprintf("%d of %d members are active", v.Active(), max(members, 1))
		if failures := ms.SeedFailures(); failures != "" {
			active += ": " + failures
		}
		return active
	case left > 0:
		return fmt.Sprintf("%d shards are still to be filled", left)
	default:
		return "the node is " + ms.local.Self().State.String()
	}
}

func (ms *Membership) ready() bool {
	v := ms.local.View.Load()
	if ms.cfg.Client {
		return len(v.Current.Members) > 0
	}
	_, owns := v.Current.Index(ms.local.Incarnation)
	return owns && ring.State(ms.local.State.Load()) == ring.Active && ms.shards.TransferCount() == 0
}
