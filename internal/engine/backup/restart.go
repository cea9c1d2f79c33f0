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
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/snapshot"
)

const (
	stallTimeout = 30 * time.Second   // limit on time without disk progress
	saveTimeout  = 7 * 24 * time.Hour // limit on writing one snapshot
	markTimeout  = time.Second        // limit on writing the dirty marker
)

var (
	errDiskStalled = errors.New("disk I/O stalled")
	errOutdated    = errors.New("the previous process did not shut down cleanly, so the snapshot " +
		"may contain deleted keys; set SnapshotEvery to load it anyway")
)

// A Restarter preserves a node's data across restarts by saving snapshots in
// Config.SnapshotDir. It follows three rules:
//
//   - An incomplete data set never replaces a good snapshot. A node writes
//     snapshots only after it has entered service, and never deletes a file
//     that it failed to load.
//   - Only the newest snapshot is loaded, because older snapshots may contain
//     keys that have since been deleted.
//   - For the same reason, a snapshot is not loaded if writes were accepted
//     after it was taken, unless the user has enabled periodic snapshots.
//
// A node without a SnapshotDir uses a nil *Restarter, whose methods do nothing.
type Restarter struct {
	backup *Backup
	dir    dir
	every  time.Duration
	report func(error)

	// These fields are set by Load.
	unlock      func() error // nil if the directory could not be locked
	interrupted bool         // whether the context was canceled during Load

	inService atomic.Bool // whether the in-memory data supersedes the snapshots
	dirty     sync.Once

	// disk is a semaphore that serializes changes to the snapshot files. It
	// also guards the fields below.
	disk        chan struct{}
	aside       []savedFile // files that Load skipped and that must still be renamed
	asideSuffix string
}

// NewRestarter returns the Restarter for a directory, or nil if path is empty.
// The every parameter is the interval between periodic snapshots, or 0 to
// disable them. The report function is called for each failure to read or write
// a snapshot.
func NewRestarter(b *Backup, path string, every time.Duration, report func(error)) *Restarter {
	if path == "" {
		return nil
	}
	return &Restarter{backup: b, dir: dir(path), every: every, report: report, disk: make(chan struct{}, 1)}
}

// Load locks the directory and loads its newest snapshot, stopping early if ctx
// is done. It must be called once, before the node joins the cluster. If
// onProgress is not nil, it receives the progress in bytes.
//
// Load returns an error only if another node is using the directory. Other
// failures are passed to the report function, and the node starts with the
// shards that were loaded before the failure.
func (r *Restarter) Load(ctx context.Context, onProgress func(done, total int64)) (err error) {
	if r == nil {
		return nil
	}
	r.unlock, err = r.dir.lock()
	if errors.Is(err, errLocked) {
		return protocol.Errorf("SnapshotDir %s: %w", r.dir, err)
	}
	if unwritable := r.dir.probe(); unwritable != nil {
		r.fail("cannot write snapshot to SnapshotDir", string(r.dir), unwritable)
	} else if err != nil {
		r.fail("cannot lock SnapshotDir", string(r.dir), err)
	}
	files, err := r.dir.list()
	if err != nil {
		r.fail("snapshot not loaded", string(r.dir), err)
	}
	files = withSuffix(files, "")
	if len(files) == 0 {
		return nil
	}

	crashed := r.dir.isDirty()
	var loaded protocol.ShardSet
	if err = r.loadFile(ctx, files[0].path, crashed && r.every == 0, &loaded, onProgress); err == nil {
		return nil
	}
	r.fail("snapshot not loaded", files[0].path, err)
	r.aside = files
	r.asideSuffix = unloadedSuffix
	switch {
	case errors.Is(err, errOutdated):
		r.asideSuffix = outdatedSuffix
	case errors.Is(err, snapfile.ErrTruncated) && crashed && r.every > 0 && len(files) > 1:
		// On a disk that reorders writes, a crash can leave the newest file
		// incomplete. Fall back to the previous snapshot.
		if err = r.loadFile(ctx, files[1].path, false, &loaded, onProgress); err == nil {
			r.aside = files[:1]
		} else {
			r.fail("snapshot not loaded", files[1].path, err)
		}
	}
	r.interrupted = ctx.Err() != nil && errors.Is(err, ctx.Err())
	return nil
}

// loadFile loads the shards of a snapshot that are not yet in the loaded set,
// and adds them to the set. If outdated is true, loadFile only checks the
// file's header and returns errOutdated if the header is valid.
func (r *Restarter) loadFile(
	ctx context.Context, path string, outdated bool, loaded *protocol.ShardSet, onProgress func(done, total int64),
) error {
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
	// The cluster's logical clock may have been ahead of the wall clocks.
	restore.Local.HLC.Follow(restore.file.Header.Clock)
	// The node kept receiving invalidations until it wrote the snapshot, so any
	// values that came from a loader were still valid at that time.
	restore.validUntil = restore.file.Header.Time
	restore.send = func(
		_ context.Context, _ int, parts []protocol.Restore,
	) (result protocol.RestoreResponse, err error) {
		for i := range parts {
			part, err := r.backup.Shards.RestoreOwn(&parts[i])
			if err != nil {
				return result, err
			}
			result.Add(&part)
		}
		return result, nil
	}
	restore.sendTags = func(_ context.Context, d protocol.TagDeletions) error {
		r.backup.Shards.ApplyTagDeletions(d)
		return nil
	}
	info, err := restore.run(ctx, func(s *snapfile.Shard) bool {
		if onProgress != nil {
			onProgress(restore.file.BytesRead(), size)
		}
		wanted := !loaded.Has(s.Number)
		loaded.Add(s.Number)
		return wanted
	})
	r.backup.Local.Log.Debug("snapshot loaded",
		"file", path, "entries", info.Entries, "bytes", info.Bytes, "duration", info.Took)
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
		err := r.withDisk(ctx, func(context.Context, *atomic.Int64) error { return r.setAside() })
		if err != nil && ctx.Err() == nil {
			r.fail("cannot write snapshot to SnapshotDir", string(r.dir), err)
		}
		// Once there are other members, they may accept writes that this node
		// never sees. Those writes would make this node's snapshot outdated.
		if local.View.Await(ctx, func(v *cluster.View) bool { return len(v.Members) > 1 }) {
			r.Modified()
		}
	})
	local.Go(func(ctx context.Context) {
		for r.every > 0 {
			task.Sleep(ctx, r.every)
			if ctx.Err() != nil {
				return
			}
			r.save(ctx, false) // save reports its own errors.
		}
	})
}

// checkInService reports whether the node has entered service. A node enters
// service when it accepts a write, or when it becomes an active member and its
// Load was not interrupted.
func (r *Restarter) checkInService() bool {
	if !r.interrupted && r.backup.Local.Self().State == ring.Active {
		r.inService.Store(true)
	}
	return r.inService.Load()
}

// Modified must be called before a write is acknowledged. The first call
// records on disk that the snapshots are outdated.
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
			r.fail("cannot write dirty marker in SnapshotDir", string(r.dir), marked.V)
		}
	})
}

// BeginShutdown records whether the node has entered service. It must be called
// before the node leaves the active state.
func (r *Restarter) BeginShutdown() {
	if r != nil {
		r.checkInService()
	}
}

// SaveFinal writes the final snapshot, giving up when ctx is done. The node
// must have stopped serving requests. If the node never entered service,
// SaveFinal leaves the directory unchanged.
func (r *Restarter) SaveFinal(ctx context.Context) error {
	if r == nil {
		return nil
	}
	return r.save(ctx, true)
}

// Close releases the lock on the directory.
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
		r.backup.Local.Log.Debug("snapshot written",
			"file", path, "entries", info.Entries, "bytes", info.Bytes, "duration", info.Took)
		if final {
			return r.dir.markClean()
		}
		return nil
	})
	if err == nil || (!final && ctx.Err() != nil) {
		// A periodic snapshot that shutdown interrupts is not a failure,
		// because the final snapshot follows.
		return nil
	}
	r.fail("cannot write snapshot to SnapshotDir", string(r.dir), err)
	return protocol.Errorf("SnapshotDir %s: %w", r.dir, err)
}

// setAside renames the files that Load did not load, so that they are not
// deleted when new snapshots are written. The caller must hold r.disk.
func (r *Restarter) setAside() error {
	if len(r.aside) == 0 {
		return nil
	}
	newest := r.aside[0].asidePath(r.asideSuffix)
	if err := r.dir.setAside(r.aside, r.asideSuffix); err != nil {
		return fmt.Errorf("failed to rename skipped snapshot file: %w", err)
	}
	r.backup.Local.Warn("renamed skipped snapshot file", "file", newest)
	r.aside = nil
	return nil
}

var diskCall = task.Func{Name: "writing into SnapshotDir"}

// withDisk calls f while holding r.disk. f runs in a goroutine of its own, which
// is abandoned if ctx ends or the progress counter stops moving, so that a hung
// disk cannot block the node.
func (r *Restarter) withDisk(ctx context.Context, f func(ctx context.Context, progress *atomic.Int64) error) error {
	var progress atomic.Int64
	moving, cancel := task.WithProgressTimeout(ctx, stallTimeout, saveTimeout, progress.Load)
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
