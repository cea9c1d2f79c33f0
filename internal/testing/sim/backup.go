package sim

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/peercache/peercache"
)

// backups are what the cluster was backed up into, and what came back.
type backups struct {
	dirs     string // where nodes have their own snapshots; empty: they have none
	last     *backup
	restores []restored
	busy     time.Duration // until when, after World.began, a restore may be sending requests, one for each shard
}

// A backup is a file with what the whole cluster held.
type backup struct {
	file       []byte
	call, done Mark
}

// A restored file is one that was brought back wholly.
type restored struct {
	*backup
	call, done Mark
}

// domainOf returns the domain from one moment on a node to another; 0: it was none, or not one.
func domainOf(from, to Mark) int {
	op := &Op{Call: from, Return: to}
	return op.domain()
}

const backupTime = time.Minute

// onRunning runs f in the background, on a node or, if it does not run, on another one. What fails although
// nothing happened meanwhile is a violation.
func (w *World) onRunning(m *member, what string, f func(context.Context, *peercache.Node) error) (call, done Mark, ok bool) {
	w.mu.Lock()
	if !m.running || m.paused || m.leaving {
		i := slices.IndexFunc(w.members, func(m *member) bool { return m.running && !m.paused && !m.leaving })
		if i < 0 {
			w.mu.Unlock()
			return call, done, false
		}
		m = w.members[i]
	}
	node, call := m.node, w.markLocked(m)
	w.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), backupTime)
	defer cancel()
	err := f(ctx, node)
	w.mu.Lock()
	done = w.markLocked(m)
	w.noteLocked("%s of n%d: %v", what, m.number, err)
	w.mu.Unlock()
	if err != nil && domainOf(call, done) != 0 && !call.Weak && !done.Weak && !call.Slow && call.Losses == done.Losses {
		w.violate(what, "n%d: %v", m.number, err)
	}
	return call, done, err == nil
}

// backUp backs the cluster up while all goes on.
func (w *World) backUp(m *member) {
	w.background.Go(func() {
		var file bytes.Buffer
		call, done, ok := w.onRunning(m, "backup", func(ctx context.Context, n *peercache.Node) error {
			_, err := n.Snapshot(ctx, &file, peercache.SnapshotOptions{Scope: peercache.SnapshotCluster})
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

// restore brings the last backup back while all goes on.
func (w *World) restore(m *member) {
	w.mu.Lock()
	from := w.backups.last
	w.mu.Unlock()
	if from == nil {
		return
	}
	w.background.Go(func() {
		w.restoring(forEver)
		call, done, ok := w.onRunning(m, "restore", func(ctx context.Context, n *peercache.Node) error {
			info, err := n.Restore(ctx, bytes.NewReader(from.file), peercache.RestoreOptions{})
			w.note("%d entries came back, not %v", info.Entries, info.Dropped)
			return err
		})
		w.restoring(time.Since(w.began) + time.Second)
		if !ok {
			return
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		w.backups.restores = append(w.backups.restores, restored{from, call, done})
	})
}

func (w *World) restoring(until time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.backups.busy = until
}

// copiedTime is how long the other owners take to copy what came back to one of them.
const copiedTime = 2 * time.Second

// broughtBack reports whether a write was over before a backup began that was brought back, wholly, some time before a
// read began: then the read sees it or a later one, though all who held it may have been killed in between.
func (c *checker) broughtBack(w, r *Op) bool {
	return slices.ContainsFunc(c.result.restores, func(x restored) bool {
		return w.Return.Seq < x.backup.call.Seq && x.done.At+copiedTime < r.Call.At && x.done.Losses == r.Return.Losses && c.across(x, w, r)
	})
}

// across reports whether one call's domain is that of a backup, or descends to it, and another's is that into which it
// came back, or descends from that.
func (c *checker) across(x restored, a, b *Op) bool {
	from, into := domainOf(x.backup.call, x.backup.done), domainOf(x.call, x.done)
	return a.domain() != 0 && c.result.ancestors[from][a.domain()] && into != 0 && c.result.ancestors[b.domain()][into]
}

// acrossLoss reports whether one call may have come back from a backup into the domain of another, whose
// version is greater if it began later.
func (c *checker) acrossLoss(a, b *Op) bool {
	return slices.ContainsFunc(c.result.restores, func(x restored) bool { return c.across(x, a, b) })
}
