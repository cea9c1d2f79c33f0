package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/snapfile"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/snapshot"
)

const (
	stallTimeout = 30 * time.Second   // for a disk that makes no progress
	saveTimeout  = 7 * 24 * time.Hour // for a whole snapshot
	markTimeout  = time.Second        // how long the first write waits for the disk
)

var (
	errDiskStalled = errors.New("the disk makes no progress")
	errOutdated    = errors.New("the previous process did not shut down cleanly, so the snapshot " +
		"may contain deleted keys; set SnapshotEvery to accept that")
)

// A Restarter carries a node's data over a restart, in Config.SnapshotDir. It
// follows three rules:
//
//   - A good snapshot is never replaced by a worse one. A node writes snapshots
//     only once it is in service, and never deletes a file that it failed to load.
//   - Only the newest snapshot is loaded, because an older one contains keys that
//     have been deleted since.
//   - For the same reason a snapshot is not loaded again once writes have been
//     accepted on top of it, unless the user has opted into periodic snapshots.
//
// A nil *Restarter stands for a node without a SnapshotDir and does nothing.
type Restarter struct {
	backup *Backup
	dir    dir
	every  time.Duration
	report func(error)

	// These fields are set by Load.
	unlock      func() error // nil if the directory could not be locked
	interrupted bool         // the context ended before the snapshot was loaded

	inService atomic.Bool // the node's data supersedes the directory's
	dirty     sync.Once

	disk        chan struct{} // semaphore for changes to snapshots; guards the fields below
	aside       []savedFile   // files that have yet to be set aside
	asideSuffix string
}

// NewRestarter returns the Restarter for a directory, or nil if path is empty.
// every is the interval between periodic snapshots, or 0 for none. report is
// called for each failure to read or write a snapshot.
func NewRestarter(b *Backup, path string, every time.Duration, report func(error)) *Restarter {
	if path == "" {
		return nil
	}
	return &Restarter{backup: b, dir: dir(path), every: every, report: report, disk: make(chan struct{}, 1)}
}

type progressKey struct{}

// Shown returns a context that makes [Restarter.Load] report its progress in bytes.
func WithProgress(ctx context.Context, onProgress func(done, total int64)) context.Context {
	return context.WithValue(ctx, progressKey{}, onProgress)
}

// Load locks the directory and loads its newest snapshot, until ctx ends. It is
// called once, before the node joins the cluster. It returns an error only if
// another node uses the directory; it reports all other failures, and the node
// starts with the shards that were loaded before the failure.
func (r *Restarter) Load(ctx context.Context) (err error) {
	if r == nil {
		return nil
	}
	r.unlock, err = r.dir.lock()
	if errors.Is(err, errLocked) {
		return protocol.Errorf("SnapshotDir %s: %w", r.dir, err)
	}
	if unwritable := r.dir.probe(); unwritable != nil {
		r.fail("no snapshot is written into SnapshotDir", string(r.dir), unwritable)
	} else if err != nil {
		r.fail("SnapshotDir cannot be locked", string(r.dir), err)
	}
	files, err := r.dir.list()
	if err != nil {
		r.fail("snapshot not loaded", string(r.dir), err)
	}
	if files = withSuffix(files, ""); len(files) == 0 {
		return nil
	}

	crashed := r.dir.isDirty()
	var loaded protocol.ShardSet
	if err = r.loadFile(ctx, files[0].path, crashed && r.every == 0, &loaded); err == nil {
		return nil
	}
	r.fail("snapshot not loaded", files[0].path, err)
	r.aside, r.asideSuffix = files, unloadedSuffix
	switch {
	case errors.Is(err, errOutdated):
		r.asideSuffix = outdatedSuffix
	case errors.Is(err, snapfile.ErrTruncated) && crashed && r.every > 0 && len(files) > 1:
		// The crash may have come before the file was complete, on a disk that
		// reorders writes. Then the previous file is the last complete one.
		if err = r.loadFile(ctx, files[1].path, false, &loaded); err == nil {
			r.aside = files[:1]
		} else {
			r.fail("snapshot not loaded", files[1].path, err)
		}
	}
	r.interrupted = ctx.Err() != nil && errors.Is(err, ctx.Err())
	return nil
}

// loadFile loads the shards of a snapshot that are not in loaded, and adds them
// to it. An outdated file is only checked for being readable.
func (r *Restarter) loadFile(ctx context.Context, path string, outdated bool, loaded *protocol.ShardSet) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	size := sizeOf(f)
	restore, err := r.backup.open(f, snapshot.RestoreOptions{})
	if err != nil {
		return err
	}
	if outdated {
		return errOutdated
	}
	restore.validUntil = restore.file.Header.Time // until then the node was a part of the cluster
	restore.send = func(_ context.Context, _ int, parts []protocol.Restore) (result protocol.RestoreResponse, err error) {
		for i := range parts {
			part, err := r.backup.Shards.RestoreOwn(&parts[i])
			if err != nil {
				return result, err
			}
			result.Add(&part)
		}
		return result, nil
	}
	onProgress, _ := ctx.Value(progressKey{}).(func(done, total int64))
	info, err := restore.run(ctx, func(s *snapfile.Shard) bool {
		if onProgress != nil {
			onProgress(restore.file.BytesRead(), size)
		}
		wanted := !loaded.Has(s.Number)
		loaded.Add(s.Number)
		return wanted
	})
	r.backup.Local.Log.Debug("snapshot loaded", "file", path, "entries", info.Entries, "bytes", info.Bytes, "duration", info.Took)
	return err
}

// Start starts the goroutines that follow the node's state and write the
// periodic snapshots.
func (r *Restarter) Start() {
	if r == nil {
		return
	}
	local := r.backup.Local
	local.Go(func(ctx context.Context) {
		if !local.View.Await(ctx, func(*cluster.View) bool { return r.checkInService() }) {
			return
		}
		if err := r.withDisk(ctx, func(context.Context, *atomic.Int64) error { return r.setAside() }); err != nil && ctx.Err() == nil {
			r.fail("no snapshot is written into SnapshotDir", string(r.dir), err)
		}
		// In a cluster, other members accept writes that never reach this node,
		// for keys that its snapshot may contain.
		if local.View.Await(ctx, func(v *cluster.View) bool { return len(v.Members) > 1 }) {
			r.Modified()
		}
	})
	local.Go(func(ctx context.Context) {
		for r.every > 0 {
			if task.Sleep(ctx, r.every); ctx.Err() != nil {
				return
			}
			r.save(ctx, false) // reports its own failures
		}
	})
}

// checkInService reports whether the node is in service. That begins when it
// becomes an active member after an uninterrupted start, or accepts a write.
func (r *Restarter) checkInService() bool {
	if !r.interrupted && r.backup.Local.Self().State == ring.Active {
		r.inService.Store(true)
	}
	return r.inService.Load()
}

// Modified is called before a write is acknowledged. The first call records on
// disk that the snapshots are outdated.
func (r *Restarter) Modified() {
	if r == nil {
		return
	}
	r.dirty.Do(func() {
		r.inService.Store(true)
		local := r.backup.Local
		ctx, cancel := context.WithTimeout(context.Background(), markTimeout)
		defer cancel()
		marked, ok := task.Await(ctx, task.Call(local.Callbacks, diskCall, r.dir.markDirty, nil), 0)
		if !ok {
			marked.V = errDiskStalled
		}
		if marked.V != nil {
			// The logger is the program's, and may write to the cache.
			local.Go(func(context.Context) { r.fail("cannot write dirty marker in SnapshotDir", string(r.dir), marked.V) })
		}
	})
}

// BeginShutdown is called before the node stops being an active member.
func (r *Restarter) BeginShutdown() {
	if r != nil {
		r.checkInService()
	}
}

// SaveFinal writes the last snapshot, until ctx ends. The node must have stopped
// serving. If it never was in service, the directory is left as it is.
func (r *Restarter) SaveFinal(ctx context.Context) error {
	if r == nil {
		return nil
	}
	return r.save(ctx, true)
}

// Close releases the directory for the next node.
func (r *Restarter) Close() {
	if r != nil && r.unlock != nil {
		r.unlock() // closing the file releases the lock even if this fails
	}
}

func (r *Restarter) save(ctx context.Context, final bool) error {
	if !r.inService.Load() {
		return nil
	}
	err := r.withDisk(ctx, func(ctx context.Context, written *atomic.Int64) error {
		if err := r.setAside(); err != nil {
			return err
		}
		var info snapshot.Info
		path, err := r.dir.add(ctx, func(w io.Writer) (err error) {
			progress := func(bytes, _ int64) { written.Store(bytes) }
			info, err = r.backup.Write(ctx, w, snapshot.Options{Progress: progress}, final)
			return err
		})
		if err != nil {
			return err
		}
		r.backup.Local.Log.Debug("snapshot written", "file", path, "entries", info.Entries, "bytes", info.Bytes, "duration", info.Took)
		if final {
			return r.dir.markClean()
		}
		return nil
	})
	if err == nil || !final && ctx.Err() != nil {
		return nil // the final snapshot replaces an interrupted periodic one
	}
	r.fail("no snapshot is written into SnapshotDir", string(r.dir), err)
	return protocol.Errorf("SnapshotDir %s: %w", r.dir, err)
}

// setAside sets aside the files that Load did not load, so that new snapshots do
// not displace them. The caller holds r.disk.
func (r *Restarter) setAside() error {
	if len(r.aside) == 0 {
		return nil
	}
	if err := r.dir.setAside(r.aside, r.asideSuffix); err != nil {
		return fmt.Errorf("set aside a snapshot that was not loaded: %w", err)
	}
	r.backup.Local.Warn("snapshot set aside", "file", r.aside[0].path+r.asideSuffix)
	r.aside = nil
	return nil
}

var diskCall = task.Func{Name: "writing into SnapshotDir"}

// withDisk calls f while holding r.disk. f runs in a goroutine of its own, which
// is abandoned if ctx ends or the progress counter stops moving, so that a hung
// disk cannot block the node.
func (r *Restarter) withDisk(ctx context.Context, f func(ctx context.Context, progress *atomic.Int64) error) error {
	var progress atomic.Int64
	moving, cancel := peer.WithProgressTimeout(ctx, stallTimeout, saveTimeout, progress.Load)
	defer cancel()
	outcome, ok := task.Await(moving, task.Call(r.backup.Local.Callbacks, diskCall, func() error {
		select {
		case r.disk <- struct{}{}:
		case <-moving.Done():
			return errDiskStalled
		}
		defer func() { <-r.disk }()
		return f(moving, &progress)
	}, nil), task.ReturnGrace)
	switch {
	case outcome.Panicked != nil:
		return outcome.Panicked
	case ok && outcome.V == nil:
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case !ok:
		return errDiskStalled
	}
	return outcome.V
}

func (r *Restarter) fail(message, file string, err error) {
	r.backup.Local.Warn(message, "file", file, "err", err)
	r.report(protocol.Errorf("%s: %s: %w", message, file, err))
}
