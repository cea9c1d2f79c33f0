package peercache

import (
	"context"
	"errors"
	"io"

	"github.com/peercache/peercache/snapshot"
)

// SnapshotOptions, SnapshotInfo, RestoreOptions and RestoreInfo are those of package snapshot, which
// also reads files without a node.
type (
	SnapshotOptions = snapshot.Options
	SnapshotInfo    = snapshot.Info
	RestoreOptions  = snapshot.RestoreOptions
	RestoreInfo     = snapshot.RestoreInfo
)

// What SnapshotOptions.Scope and RestoreOptions.Loaded say.
const (
	SnapshotLocal   = snapshot.Local
	SnapshotCluster = snapshot.Cluster

	RestoreFresh = snapshot.Fresh
	RestoreAll   = snapshot.All
	RestoreNone  = snapshot.None
)

// Snapshot writes what this node holds, or with [SnapshotCluster] what the cluster does, while all go
// on to use it. A key that is written meanwhile is there as it was at some moment of that time. With a
// [Config].Secret the file is encrypted. It is whole when the error is nil; any node may call it, a
// Client too. [Linearizable] caches are in a snapshot of the cluster alone.
func (n *Node) Snapshot(ctx context.Context, w io.Writer, o SnapshotOptions) (SnapshotInfo, error) {
	if n.local.Ctx.Err() != nil {
		return SnapshotInfo{}, ErrClosed
	}
	if n.cfg.Client && o.Scope == SnapshotLocal {
		return SnapshotInfo{}, errors.New("peercache: snapshot: a Client holds nothing: use SnapshotCluster")
	}
	return n.backup.Write(ctx, w, o, false)
}

// Restore brings back what a snapshot has, into the cluster of any size that this node is a part or a
// Client of. It never undoes what the cluster knows to be later: a key that was written, deleted or
// cleared since stays as it is, and nothing lives longer than it had left. One owner of each key has
// it when Restore returns, the others within two seconds. The info says what did not come back, and
// why. When the file is damaged, what is whole before that place has come back beside the error. To
// repeat a Restore does no harm. A [Linearizable] cache comes back only before the first Set, Delete or load there: its
// members do not remember deletes.
//
// If the cluster uses a cache with another [Consistency] than it has in the
// snapshot, Restore skips that cache, restores the others, and returns an error.
func (n *Node) Restore(ctx context.Context, r io.Reader, o RestoreOptions) (RestoreInfo, error) {
	if n.local.Ctx.Err() != nil {
		return RestoreInfo{}, ErrClosed
	}
	if err := n.membership.CheckWritable(); err != nil {
		return RestoreInfo{}, err
	}
	return n.backup.Read(ctx, r, o)
}
