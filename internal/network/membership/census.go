package membership

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A census tracks whether this node is cut off, which means that it has lost contact
// with at least half of the cluster. The writes that such a node acknowledges reach
// the rest of the cluster only if the node lives until the partition heals. The census
// cannot tell a partition from the death of the other members.
type census struct {
	// settleTime is how long after the last change a node that is not cut off assumes
	// that no further member will be lost and that its writes have been copied.
	settleTime time.Duration
	// unsettled is set from the loss of a member until the census has settled. It keeps
	// ordinary writes from taking mu.
	unsettled atomic.Bool
	maxSize   atomic.Int64 // largest number of members so far

	mu        sync.Mutex
	size      int           // number of members on this side
	missing   []ring.Member // lost members that have neither returned nor restarted
	changedAt time.Duration // time of the last change of size or missing
	writes    int           // writes acknowledged while unsettled
	// deliveredAt is one settleTime after this node was last cut off with writes.
	deliveredAt time.Duration
}

// observe records a change of the view. before may be nil.
func (c *census) observe(before, after *cluster.View, now time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.settleLocked(now)
	if c.writes > 0 && c.isCutOffLocked() {
		c.deliveredAt = now + c.settleTime
	}
	for _, id := range after.Lost(before) {
		m, _ := before.Find(id)
		c.missing = append(c.missing, m.Member)
		c.changedAt = now
		c.unsettled.Store(true)
	}
	for _, m := range after.Members {
		c.missing = slices.DeleteFunc(c.missing, func(lost ring.Member) bool { return lost.Addr == m.Addr })
	}
	// Members that leave gracefully do not turn a majority into a minority.
	if size := len(after.Members); size > c.size || len(after.Lost(before)) > 0 || !c.unsettled.Load() {
		c.size = size
		c.changedAt = now
		c.maxSize.Store(max(c.maxSize.Load(), int64(size)))
	}
}

func (c *census) isCutOffLocked() bool { return len(c.missing) >= c.size }

// missingIfCutOff returns the lost members if this node is cut off, and otherwise nil.
func (c *census) missingIfCutOff() []ring.Member {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.isCutOffLocked() {
		return nil
	}
	return slices.Clone(c.missing)
}

// IsCutOff reports whether at least half of the cluster has disappeared from this node's view.
func (ms *Membership) IsCutOff() bool { return len(ms.census.missingIfCutOff()) > 0 }

func (c *census) settleLocked(now time.Duration) {
	if !c.isCutOffLocked() && now >= c.changedAt+c.settleTime {
		c.missing = nil
		c.writes = 0
		c.unsettled.Store(false)
	}
}

// Acknowledge must be called before a write of an Available cache is reported as
// successful. If it returns an error, the write must fail with that error.
func (ms *Membership) Acknowledge(ctx context.Context) error {
	if err := ms.ConfirmSize(ctx); err != nil {
		return err
	}
	if c := &ms.census; c.unsettled.Load() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.writes++
		c.settleLocked(ms.local.Clock.Elapsed())
	}
	return nil
}

// AwaitDelivery returns an error if this node is cut off and has acknowledged writes
// since it began to lose members. If the partition has only just healed, it waits until
// the other members have had time to copy the writes.
func (ms *Membership) AwaitDelivery(ctx context.Context) error {
	c := &ms.census
	c.mu.Lock()
	writes := c.writes
	cutOff := c.isCutOffLocked()
	missing := fmt.Sprint(c.missing)
	wait := c.deliveredAt - ms.local.Clock.Elapsed()
	c.mu.Unlock()
	switch {
	case writes > 0 && cutOff:
		return protocol.Errorf("shutdown: %w: %d writes were not delivered to the unreachable members %s, "+
			"which may still serve older values (see Config.MinClusterSize)", protocol.ErrUnavailable, writes, missing)
	case writes > 0 && wait > 0:
		task.Sleep(ctx, wait)
		return ctx.Err()
	}
	return nil
}
