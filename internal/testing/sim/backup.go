package sim

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/snapshot"
)

// backupState records the backups and restores of a run.
type backupState struct {
	// dirs is the parent of the nodes' SnapshotDirs, or empty if the nodes do
	// not write their own snapshots.
	dirs     string
	last     *backup
	restores []restoreRecord
	// busyUntil is when a restore is expected to have finished sending its
	// per-shard requests, measured from the start of the run.
	busyUntil time.Duration
}

// A backup is a snapshot file of the entire cluster.
type backup struct {
	file       []byte
	call, done Instant
}

// A restoreRecord describes a restore that completed successfully.
type restoreRecord struct {
	*backup
	call, done Instant
}

// domainBetween returns the domain that a node was in between two instants. It
// returns 0 if the node had no domain or changed domains.
func domainBetween(from, to Instant) int {
	op := &Op{Call: from, Return: to}
	return op.domain()
}

const backupTimeout = time.Minute

// runOnLiveNode calls f with m's node, or with another node if m is stopped,
// paused or leaving. It records a violation if f fails although no fault
// occurred during the call.
func (w *World) runOnLiveNode(
	m *member, action string, f func(context.Context, *peercache.Node) error,
) (call, done Instant, ok bool) {
	w.mu.Lock()
	if !m.running || m.paused || m.leaving {
		i := slices.IndexFunc(w.members, func(m *member) bool { return m.running && !m.paused && !m.leaving })
		if i < 0 {
			w.mu.Unlock()
			return call, done, false
		}
		m = w.members[i]
	}
	node := m.node
	call = w.nowLocked(m)
	w.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), backupTimeout)
	defer cancel()
	err := f(ctx, node)
	w.mu.Lock()
	done = w.nowLocked(m)
	w.tracefLocked("%s on n%d: %v", action, m.number, err)
	w.mu.Unlock()
	faultFree := domainBetween(call, done) != 0 &&
		!call.Weak && !done.Weak && !call.Slow && call.Losses == done.Losses
	if err != nil && faultFree {
		w.violate(action, "n%d: %v", m.number, err)
	}
	return call, done, err == nil
}

// backUp starts a cluster backup in the background, concurrently with client
// calls and faults.
func (w *World) backUp(m *member) {
	w.background.Go(func() {
		var file bytes.Buffer
		call, done, ok := w.runOnLiveNode(m, "backup", func(ctx context.Context, n *peercache.Node) error {
			_, err := n.Snapshot(ctx, &file, snapshot.Options{Scope: snapshot.Cluster})
			return err
		})
		if !ok {
			return
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		w.backups.last = &backup{file.Bytes(), call, done}
	})
}

// restore starts restoring the latest backup in the background, concurrently
// with client calls and faults.
func (w *World) restore(m *member) {
	w.mu.Lock()
	from := w.backups.last
	w.mu.Unlock()
	if from == nil {
		return
	}
	w.background.Go(func() {
		w.setRestoreBusyUntil(forever)
		call, done, ok := w.runOnLiveNode(m, "restore", func(ctx context.Context, n *peercache.Node) error {
			info, err := n.Restore(ctx, bytes.NewReader(from.file), snapshot.RestoreOptions{})
			w.tracef("restored %d entries, dropped %v", info.Entries, info.Dropped)
			return err
		})
		w.setRestoreBusyUntil(time.Since(w.startTime) + time.Second)
		if !ok {
			return
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		w.backups.restores = append(w.backups.restores, restoreRecord{from, call, done})
	})
}

func (w *World) setRestoreBusyUntil(until time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.backups.busyUntil = until
}

// restoreSyncTime is the time allowed for the replicas of a shard to fetch the
// entries that were restored to one of its owners.
const restoreSyncTime = 2 * time.Second

// restoredBefore reports whether a restore guarantees that read r sees write w
// or a later write, even if all replicas of w were killed in between. That is
// the case if w completed before a backup started, and the backup was fully
// restored at least restoreSyncTime before r.
func (c *checker) restoredBefore(w, r *Op) bool {
	return slices.ContainsFunc(c.result.restores, func(x restoreRecord) bool {
		return w.Return.Seq < x.backup.call.Seq &&
			x.done.At+restoreSyncTime < r.Call.At &&
			x.done.Losses == r.Return.Losses &&
			c.linkedByRestore(x, w, r)
	})
}

// linkedByRestore reports whether restore x can carry data from call a to call
// b. This requires that the backup was taken in a's domain or a descendant, and
// restored into b's domain or an ancestor.
func (c *checker) linkedByRestore(x restoreRecord, a, b *Op) bool {
	from := domainBetween(x.backup.call, x.backup.done)
	into := domainBetween(x.call, x.done)
	return a.domain() != 0 && c.result.ancestors[from][a.domain()] &&
		into != 0 && c.result.ancestors[b.domain()][into]
}

// linkedByAnyRestore reports whether any restore may have carried the result of
// call a into the domain of call b. If so, and call b started later, then b
// must have the higher version.
func (c *checker) linkedByAnyRestore(a, b *Op) bool {
	return slices.ContainsFunc(c.result.restores, func(x restoreRecord) bool { return c.linkedByRestore(x, a, b) })
}
