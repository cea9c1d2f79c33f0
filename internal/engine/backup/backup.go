// Package backup writes snapshots of what members hold, and brings them back.
package backup

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/snapfile"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/snapshot"
)

// hereAtOnce is how many goroutines read this node's own shards: while one compresses, the other reads.
const hereAtOnce = 2

// A Backup writes and reads snapshots for a node. Its methods may be called concurrently.
type Backup struct {
	Local   *local.Member
	Shards  *repair.Shards
	Reader  *read.Reader
	Linear  Linear   // the linearizable caches
	Secrets []string // that files may be encrypted with; the first is used for new ones

	left []int // the shards that this node held when it left; nil: it has not
}

// Leaves is called before this node leaves the tables. What it holds until then is in the last file.
func (b *Backup) Leaves() { b.left = b.Shards.Held() }

// A writing is one snapshot that is being written.
type writing struct {
	*Backup
	snapshot.Options
	began time.Duration
	want  int // shards

	turn chan struct{}     // holds a token while a shard is written, which may take long
	file *snapfile.Writer  // used by the goroutine that has the turn
	has  protocol.ShardSet // the same
}

// Write writes a snapshot. hurried says that this node serves nobody any more: it need not read slowly.
func (b *Backup) Write(ctx context.Context, to io.Writer, o snapshot.Options, hurried bool) (info snapshot.Info, err error) {
	w := &writing{Backup: b, Options: o, began: b.Local.Clock.Elapsed(), turn: make(chan struct{}, 1)}
	h := snapfile.Header{
		Node: b.Local.Name, Incarnation: b.Local.Incarnation, Seat: cmp.Or(b.Local.Seat, b.Local.Incarnation), Time: b.Local.Clock.Now(), Clock: b.Local.HLC.Read(),
		Cluster: o.Scope == snapshot.Cluster,
	}
	secret := ""
	if len(b.Secrets) > 0 && !o.Plain {
		secret = b.Secrets[0]
	}
	if w.file, err = snapfile.NewWriter(to, h, secret); err != nil {
		return info, protocol.Errorf("snapshot: %w", err)
	}
	if o.Scope == snapshot.Cluster {
		if err = w.writeCluster(ctx); err == nil {
			err = w.writeWantedLinear(ctx)
		}
	} else {
		err = w.writeHeld(ctx, hurried)
	}
	if err == nil && w.file.Totals.Shards != w.want {
		err = fmt.Errorf("%w: %d of %d shards were written", protocol.ErrUnavailable, w.file.Totals.Shards, w.want)
	}
	if err == nil {
		err = w.file.Close()
	}
	if err != nil {
		err = protocol.Errorf("snapshot: %w", err)
	}
	t := &w.file.Totals
	return snapshot.Info{
		Entries: t.Entries, Tombstones: t.Tombstones, Bytes: w.file.Written(), RawBytes: t.Bytes, Shards: t.Shards,
		Oldest: snapfile.TimeOf(t.Old), Newest: snapfile.TimeOf(t.Recent), Took: b.Local.Clock.Elapsed() - w.began,
	}, err
}

// writeCluster has one owner of each shard asked for it, all members at once.
func (w *writing) writeCluster(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var all protocol.ShardSet
	for shard := range ring.Shards {
		all.Add(shard)
	}
	w.want = ring.Shards
	err := w.Reader.EachShard(ctx, all, func(ctx context.Context, m ring.Member, shards *protocol.ShardSet) ([]int, error) {
		var asked, lacks []int
		for shard := range ring.Shards {
			switch {
			case !shards.Has(shard):
			case m.Incarnation == w.Local.Incarnation && !w.Shards.HoldsAll(shard): // others see to that themselves
				lacks = append(lacks, shard)
			default:
				asked = append(asked, shard)
			}
		}
		refused, err := w.copyFrom(ctx, m, asked, true, func(s *snapfile.Shard) error {
			err := w.put(ctx, s)
			if err != nil {
				cancel(err) // no other member is asked for a file that cannot be written
			}
			return err
		})
		return append(refused, lacks...), err
	})
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

// writeHeld writes what this node has.
func (w *writing) writeHeld(ctx context.Context, hurried bool) error {
	held := w.Shards.Held()
	if hurried && w.left != nil {
		held = w.left
	}
	w.want = len(held)
	errs := make([]error, hereAtOnce)
	var wait sync.WaitGroup
	for i := range errs {
		part := held[len(held)*i/hereAtOnce : len(held)*(i+1)/hereAtOnce]
		wait.Go(func() {
			_, errs[i] = w.copyFrom(ctx, w.Local.Self(), part, !hurried, func(s *snapfile.Shard) error { return w.put(ctx, s) })
		})
	}
	wait.Wait()
	return cmp.Or(errs...)
}

// copyFrom copies shards from a member, and puts each that it has wholly. It returns the others.
func (w *writing) copyFrom(ctx context.Context, m ring.Member, shards []int, paced bool, put func(*snapfile.Shard) error) (refused []int, err error) {
	var part *snapfile.Shard // the first of shards, of which something has come
	after, most := uint64(0), len(shards)
	for len(shards) > 0 {
		if ctx.Err() != nil {
			return append(refused, shards...), ctx.Err()
		}
		at := w.Local.Clock.Now()
		page, ok, err := w.Shards.CopyPage(ctx, m, shards[:min(most, len(shards))], after)
		switch {
		case err != nil:
			return append(refused, shards...), err
		case !ok && most > 1:
			most = 1 // which of them is it?
			continue
		case !ok:
			refused, shards = append(refused, shards[0]), shards[1:]
			part, after = nil, 0
			continue
		}
		if m.Incarnation == w.Local.Incarnation && paced {
			w.Shards.PaceSnapshot(ctx, len(page.Records))
		}
		read, err := w.readPage(page.Records, at, part)
		if err != nil || len(read) < page.Done {
			return append(refused, shards...), fmt.Errorf("%w: page of %s: %w", protocol.ErrUnavailable, m, err)
		}
		for i, s := range read[:page.Done] {
			if i == 0 && after != 0 { // its pages were cut by keys
				if err := s.SortByHeat(); err != nil {
					return append(refused, shards...), err
				}
			}
			if err := put(s); err != nil {
				return append(refused, shards...), err
			}
			shards = shards[1:]
		}
		part, after, most = nil, page.After, len(shards)
		if after != 0 && len(read) > page.Done {
			part = read[page.Done]
		}
	}
	return refused, nil
}

// readPage returns the shards that a page has something of. part is what earlier pages had of the first.
func (w *writing) readPage(records []byte, at time.Time, part *snapfile.Shard) (all []*snapfile.Shard, err error) {
	r, t := wire.NewReader(records), protocol.NewEntryCodec(&w.Local.Skew, 0)
	var now *snapfile.Shard
	for r.Len() > 0 {
		rest := records[len(records)-r.Len():]
		rec := t.ReadSyncRecord(&r)
		switch {
		case r.Err() != nil:
			return nil, r.Err()
		case rec.Kind == protocol.SyncHead && part != nil && part.Number == rec.Shard:
			now, part = part, nil
			all = append(all, now)
		case rec.Kind == protocol.SyncHead:
			now = &snapfile.Shard{Number: rec.Shard, Time: at, Marks: rec.Marks}
			all = append(all, now)
		case now == nil:
			return nil, fmt.Errorf("%w: record of no shard", wire.ErrMessage)
		case rec.Kind == protocol.SyncEntry && w.wants(rec.Cache):
			now.Add(rest[:len(rest)-r.Len()], &rec)
		case rec.Kind == protocol.SyncEntry, rec.Kind == protocol.SyncOmitted:
			now.Floors.Forget(&rec)
		default:
			rec.Floors.Gc.Merge(now.Floors.Gc, version.MaxFloors)
			now.Floors = rec.Floors
		}
	}
	if len(w.Caches) > 0 {
		// What stands for all caches says nothing of some.
		for _, s := range all {
			s.Marks, s.Floors.Gc = nil, version.Floors{}
			for name := range s.Floors.Clear {
				if !w.wants(name) {
					delete(s.Floors.Clear, name)
				}
			}
		}
	}
	return all, nil
}

func (w *writing) wants(cache string) bool {
	return len(w.Caches) == 0 || slices.Contains(w.Caches, cache)
}

// put writes a shard to the file.
func (w *writing) put(ctx context.Context, s *snapfile.Shard) error {
	select {
	case w.turn <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-w.turn }()
	if !s.Linear {
		if w.has.Has(s.Number) {
			return fmt.Errorf("%w: shard %d came twice", protocol.ErrUnavailable, s.Number)
		}
		w.has.Add(s.Number)
	}
	if err := w.file.Shard(s); err != nil {
		return err
	}
	t := &w.file.Totals
	if w.Progress != nil {
		w.Progress(t.Bytes, t.Bytes*int64(w.want)/int64(t.Shards)) // shards are about as large as each other
	}
	if w.MaxRate > 0 {
		due := time.Duration(float64(t.Bytes) / float64(w.MaxRate) * float64(time.Second))
		task.Sleep(ctx, due-(w.Local.Clock.Elapsed()-w.began))
	}
	return ctx.Err()
}
