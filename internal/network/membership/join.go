package membership

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/gossip"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
)

const (
	firstRoundTimeout   = 5 * time.Second       // bounds the first attempt to reach the seeds, which Start waits for
	selfCheckMinBackoff = 20 * time.Millisecond // after a mounted node did not reach itself; doubles up to lastCheck
	selfCheckMaxBackoff = 2 * time.Second
	selfCheckWarnAfter  = 10 * time.Second // by then a program serves its node, or hears that none reaches it
	maxJoinTime         = 10 * time.Minute
	joinIdleTimeout     = 30 * time.Second // for so long nothing may come of what is to be filled; after that it is active all the same, and asks the others for what it lacks
)

// Join makes the node a part of the cluster, or its client. It waits
// for one round of seeds or for the end of ctx; the rest goes on in the
// background.
func (ms *Membership) Join(ctx context.Context) error {
	if ms.cfg.Standalone {
		ms.SetState(ring.Active)
		ms.hooks.Refresh(ms.local.Ctx)
		return nil
	}
	if ms.cfg.Listens {
		if err := ms.announce(); err != nil {
			return err
		}
		ms.announced.Store(true)
	} else {
		ms.local.Go(ms.pollView)
	}
	firstRound := make(chan struct{})
	ms.local.Go(func(ctx context.Context) {
		ms.joinOnce(ctx)
		close(firstRound)
		ms.discovery.run(ctx)
	})
	if !ms.cfg.Listens && !ms.cfg.Client {
		ms.local.Go(ms.announceWhenReachable)
	}
	// Names that are slow to look up hold up the round, but not Start.
	ctx, cancel := context.WithTimeout(ctx, firstRoundTimeout)
	defer cancel()
	select {
	case <-firstRound:
	case <-ctx.Done():
	}
	return nil
}

// joinOnce asks all seeds once. A node that is announced becomes active after that: at once when
// no member answered, else when it holds what it will own.
func (ms *Membership) joinOnce(ctx context.Context) {
	round, cancel := context.WithTimeout(ctx, firstRoundTimeout)
	defer cancel()
	ms.discovery.round(round)
	ms.firstRoundDone.Store(true)
	ms.hooks.Refresh(round)
	if ms.announced.Load() && ctx.Err() == nil {
		ms.activate()
	}
	ms.hooks.Refresh(round)
}

// activate makes a node active that has joined. It does not wait for that
// when there are shards to be filled first.
func (ms *Membership) activate() {
	if ms.shards.TransferCount() == 0 {
		ms.becomeActive()
		return
	}
	ms.local.Go(func(ctx context.Context) {
		ctx, cancel := peer.WithProgressTimeout(ctx, joinIdleTimeout, maxJoinTime, ms.shards.IncomingProgress)
		defer cancel()
		ms.local.View.Await(ctx, func(*cluster.View) bool { return ms.shards.TransferCount() == 0 })
		if ms.local.Ctx.Err() == nil {
			ms.becomeActive()
		}
	})
}

// becomeActive ends the joining of this node, unless it is leaving already.
func (ms *Membership) becomeActive() {
	if ms.local.State.CompareAndSwap(uint32(ring.Joining), uint32(ring.Active)) {
		ms.Reannounce()
	}
}

// announce starts gossip: from now on the others can learn of this node.
func (ms *Membership) announce() error {
	g, err := gossip.Start(gossip.Config{
		Name: local.GossipName(ms.local.Incarnation),
		Meta: func() []byte { return ms.hooks.NodeMeta().Encode() },
		ParseAddr: func(meta []byte) (string, bool) {
			a, err := protocol.DecodeNodeMeta(0, meta, peer.CheckDialable)
			return a.Addr, err == nil
		},
		Link:        ms.peers,
		Interval:    ms.cfg.HeartbeatInterval,
		Timeout:     ms.local.Timeouts.Failure,
		OnChange:    ms.hooks.Wake,
		Now:         ms.local.Skew.Advertise,
		WaitRunning: ms.local.Clock.Running,
		OnClockOffset: func(name string, offset, rtt time.Duration) {
			if incarnation, err := local.ParseIncarnation(name); err == nil {
				ms.CompareClock(incarnation, offset, rtt)
			}
		},
		OnDeclaredDead: ms.hooks.DeclaredDead,
		OnSuspect:      ms.peers.Suspected,
		SinceLastSeen:  ms.peers.SinceHeard,
		SchedulerLag:   ms.local.Pauses.LagWithin,
		BeforePushPull: ms.verifyAddresses,
		Logger:         ms.local.Log,
	})
	if err != nil {
		return protocol.Errorf("gossip: %w", err)
	}
	ms.gossip.Store(g)
	if ms.local.Ctx.Err() != nil {
		g.Close()
	}
	return nil
}

// CompareClock notes how far a member's clock is ahead of this node's.
func (ms *Membership) CompareClock(incarnation uint64, offset, rtt time.Duration) {
	if ms.local.Skew.Observe(incarnation, offset, rtt) {
		ms.ClockChanged()
	}
}

// ClockChanged tells all members that this node's clock is now off, or is not any more.
func (ms *Membership) ClockChanged() {
	if ahead := ms.local.Skew.Offset().Round(time.Millisecond); ms.local.Skew.Skewed() {
		ms.local.Warn("this node's clock is wrong: it owns no shards until that is right", "ahead", ahead)
	} else {
		ms.local.Warn("this node's clock is right again", "ahead", ahead)
	}
	ms.Reannounce()
}

// awaitAnnounce announces a node that the caller serves, once its own
// incarnation answers at the address that it would announce.
func (ms *Membership) announceWhenReachable(ctx context.Context) {
	warnAt := time.Now().Add(selfCheckWarnAfter)
	for backoff := selfCheckMinBackoff; ; backoff = min(2*backoff, selfCheckMaxBackoff) {
		err := ms.probeSelf(ctx)
		if ctx.Err() != nil {
			return
		}
		before := ms.announceErr.Swap(&err)
		if err == nil {
			break
		}
		if before == nil || !sameError(*before, err) {
			ms.local.Log.Warn("not announced: this node does not answer at the address it would advertise", "err", err)
		}
		if now := time.Now(); !now.Before(warnAt) {
			warnAt = now.Add(aloneWarnInterval)
			ms.local.Warn("this node is no part of the cluster: others would not reach it where it is to be served (Config.Advertise)", "err", err)
		}
		task.Sleep(ctx, task.Jitter(backoff))
	}
	if err := ms.announce(); err != nil {
		ms.announceErr.Store(&err)
		ms.local.Error("not announced", "err", err)
		return
	}
	ms.discovery.round(ctx)
	ms.activateIfAlone()
	ms.announced.Store(true)
	ms.hooks.Refresh(ctx)
	ms.activate()
}

// reachSelf connects to the advertised address and succeeds when this very
// node answers.
func (ms *Membership) probeSelf(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, peer.DialTimeout)
	defer cancel()
	if err := ms.peers.Probe(ctx, ms.local.Incarnation, ms.local.Addr); err != nil {
		return protocol.Errorf("Advertise %s: %w", ms.local.Addr, err)
	}
	return nil
}

// join joins the member that answers at addr.
func (ms *Membership) join(ctx context.Context, addr string) error {
	if g := ms.gossip.Load(); g != nil {
		return g.Join(ctx, addr)
	}
	return ms.fetchViewFrom(ctx, addr)
}
