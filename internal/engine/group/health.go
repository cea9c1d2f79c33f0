package group

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// This file decides when a new node has waited long enough for the group, and logs the
// conditions that need an operator.

const (
	// startupWait is how long a new node waits for a group that is not working.
	startupWait = 30 * time.Second
	// surgeTime is how long a deploy may keep the same extra members running.
	surgeTime = 3 * time.Minute
)

// health is guarded by Group.mu.
type health struct {
	ready     bool          // whether the wait for the group has ended; never reset
	workingAt time.Duration // when another process last reported a group with a quorum
	inOutage  bool          // whether an outage has been logged, and its end has not

	epoch      uint64        // epoch of the member list at the latest check
	epochSince time.Duration // when that epoch was first seen
	warnedSize bool
}

// AwaitReady blocks until this member has joined a group, has caught up with it
// and has a lease, or until a client knows the group. It stops waiting after
// startupWait, unless there is a working group with which this member must catch
// up. Once it has returned nil, it never blocks again.
func (g *Group) AwaitReady(ctx context.Context) error {
	for {
		changed := g.changed.Next()
		g.mu.Lock()
		ready := g.updateReadiness()
		g.mu.Unlock()
		switch {
		case ready:
			return nil
		case g.Ctx.Err() != nil:
			return protocol.ErrClosed
		case ctx.Err() != nil:
			reason := "this member is still catching up with the consensus group"
			if !g.HasLease() {
				reason = g.Obstacle().Error()
			}
			return protocol.Errorf("wait until ready: %w: linearizable caches: %s", ctx.Err(), reason)
		}
		task.SleepOr(ctx, time.Second-(g.Clock.Elapsed()-g.createdAt)%time.Second, changed)
	}
}

// updateReadiness reports whether the wait of AwaitReady has ended. g.mu must be held.
func (g *Group) updateReadiness() bool {
	now := g.Clock.Elapsed()
	joined := (g.settled && g.HasLease()) || (g.NodeMeta == nil && g.latest != nil)
	// An election does not end the wait for a group that has just been working.
	seenAt := max(g.workingAt, g.quorumUntil)
	catchingUp := g.participates() && !g.settled && seenAt != 0 && now-seenAt < silenceTimeout(g.leaseTime())
	givesUp := now-g.createdAt >= startupWait && !catchingUp
	g.ready = g.ready || joined || givesUp
	return g.ready
}

// checkHealth logs the start and the end of an outage, and warns once about a cluster
// that stays too large for MinMembers.
func (g *Group) checkHealth() {
	reason := g.Obstacle()
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case !g.updateReadiness() || g.State.Load().Stage() == ring.Leaving:
	case !g.inOutage && g.QuorumLost():
		g.inOutage = true
		g.Warn("linearizable caches are unavailable", "err", reason)
	case g.inOutage && g.failingSince.Load() == 0 && g.hasQuorum():
		g.inOutage = false
		g.Log.Info("linearizable caches are available again")
	}

	if !g.HasLease() || g.warnedSize {
		return
	}
	if g.epoch != g.latest.Epoch {
		g.epoch = g.latest.Epoch
		g.epochSince = g.Clock.Elapsed()
	}
	// Use this member's own minimum, with which it would found a group after a restart.
	members := len(g.latest.Members)
	if members >= 2*g.Settings.MinMembers && g.Clock.Elapsed()-g.epochSince > surgeTime {
		g.warnedSize = true
		g.Warn("cluster is large enough to form two consensus groups; raise MinMembers to a majority",
			"members", members, "min_members", g.Settings.MinMembers)
	}
}
