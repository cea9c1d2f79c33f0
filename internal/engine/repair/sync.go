package repair

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/shard"
	"github.com/peercache/peercache/internal/model/ring"
)

// A sync brings a shard up to date from all of its sources. A transfer is the copy of one shard
// from one source (transfer.go). A membership sync follows a change of ownership or a rejoin, and
// an incremental sync follows missed writes. Both kinds take this path:
//
//  1. A new view or a comparison marks shards as syncing, and wakes a worker.
//  2. The worker starts a job for each source of these shards (startJobs).
//  3. The job compares the shards with its source. It copies the written entries of the shards
//     that differ, and then their remaining entries (runJob).
//  4. The state machine learns of each completed shard (handleResponse). When no source of a
//     shard is left, finishSync applies the sources' watermarks, and the shard is served.

// A syncWorker is a background loop that syncs shards. Membership syncs and incremental syncs
// have separate workers, so that neither kind delays the other.
type syncWorker struct {
	isIncremental bool
	wake          chan struct{} // signaled when there is new work
	// The passes have separate slots, so that written entries never wait for loaded values.
	comparisonSlots, writtenSlots, remainingSlots requestSlots
	// jobs holds the running jobs of each source, oldest first. It is guarded by Shards.mu.
	jobs map[uint64][]*syncJob
}

// A syncJob syncs some shards from one source.
//
// A source can have several jobs, so that the written entries of shards that become due do not wait
// for the remaining entries of earlier shards. When many members leave within a few seconds, the
// written entries of the later members would otherwise wait for the loaded values of the first.
type syncJob struct {
	source   ring.Member
	previous <-chan struct{} // closed when the source's previous job has ended; nil if it had none
	done     chan struct{}

	// The job's goroutine changes these fields with Shards.mu held.
	requests        map[int]syncRequest // by shard
	hasCopiedWrites bool                // whether the written entries have been copied
}

func newSyncWorker(isIncremental bool) syncWorker {
	return syncWorker{
		isIncremental: isIncremental, wake: make(chan struct{}, 1), jobs: make(map[uint64][]*syncJob),
		comparisonSlots: make(requestSlots, maxConcurrentComparisons),
		writtenSlots:    make(requestSlots, maxConcurrentPages),
		remainingSlots:  make(requestSlots, maxConcurrentPages),
	}
}

// wakeUp signals both sync workers.
func (s *Shards) wakeUp() {
	signal(s.membershipSync.wake)
	signal(s.incrementalSync.wake)
}

// sources returns the members from which this node must still sync a shard. If
// there are none, it returns the shard's other replicas.
func (s *Shards) sources(shard int) []ring.Member {
	sources, _ := s.sourcesAndTransfers(shard)
	return sources
}

// sourcesAndTransfers is like sources, but also returns the transfers of the shard that have
// already completed.
func (s *Shards) sourcesAndTransfers(shard int) (sources []ring.Member, transfers []*shardTransfer) {
	s.mu.Lock()
	missing := s.machine.PendingSources(shard)
	transfers = slices.Clone(s.transfersLocked(shard))
	// The published view may lack a source that has just joined.
	v := cmp.Or(s.view, s.local.View.Load())
	s.mu.Unlock()
	if len(missing) == 0 {
		return slices.DeleteFunc(v.WriteReplicas(shard), func(m ring.Member) bool {
			return m.Incarnation == s.local.Incarnation
		}), nil
	}
	for _, id := range missing {
		if m, alive := v.Find(id); alive {
			sources = append(sources, m.Member)
		}
	}
	return sources, transfers
}

// run is the main loop of a sync worker. It retries the sources that remain pending
// with exponential backoff, and returns when ctx ends.
func (s *Shards) run(ctx context.Context, w *syncWorker) {
	for backoff := (task.Backoff{Min: minSyncBackoff, Max: maxSyncBackoff}); ctx.Err() == nil; {
		delay := time.Hour
		if s.startJobs(w) {
			backoff.Reset()
		} else {
			delay = backoff.Next()
		}
		if task.SleepOr(ctx, delay, w.wake) {
			backoff.Reset()
		}
	}
}

// startJobs starts a job for each source from which a shard must be synced now, unless a running
// job covers that shard or is still copying written entries from that source. It reports whether no
// shard needs a sync from a live source.
func (s *Shards) startJobs(w *syncWorker) (isIdle bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// ApplyView marks shards as syncing before the new view is published. Wait
	// for that view, because the old view may not contain the sources.
	v := s.local.View.Load()
	if s.IsRejoining() || s.isAheadOfLocked(v) {
		return false
	}
	isIdle = true
	started := make(map[uint64]*syncJob)
	for shard := range ring.Shards {
		for _, id := range s.dueSourcesLocked(w, shard) {
			source, alive := v.Find(id)
			isIdle = isIdle && !alive
			// A source that does not answer must not collect one job after another.
			mustWait := func(j *syncJob) bool { return !j.hasCopiedWrites || s.isValidLocked(j, shard) }
			if !alive || slices.ContainsFunc(w.jobs[id], mustWait) {
				continue
			}
			if started[id] == nil {
				started[id] = &syncJob{source: source.Member, requests: make(map[int]syncRequest)}
			}
			started[id].requests[shard] = syncRequest{machineMember(&source), s.machine.Round(shard)}
		}
	}
	for id, j := range started {
		j.done = make(chan struct{})
		if earlier := w.jobs[id]; len(earlier) > 0 {
			j.previous = earlier[len(earlier)-1].done
		}
		w.jobs[id] = append(w.jobs[id], j)
		s.local.Go(func(ctx context.Context) { s.runJob(ctx, w, j) })
	}
	return isIdle
}

// dueSourcesLocked returns the members from which the given worker must sync a shard now.
func (s *Shards) dueSourcesLocked(w *syncWorker, shard int) []uint64 {
	if !s.Syncing(shard) || s.machine.InMembershipSync(shard) == w.isIncremental {
		return nil
	}
	return s.machine.DueSources(shard)
}

func (s *Shards) isDueLocked(w *syncWorker, shard int, source uint64) bool {
	return slices.Contains(s.dueSourcesLocked(w, shard), source)
}

// isValidLocked reports whether j has a request for the shard whose response would not be outdated.
func (s *Shards) isValidLocked(j *syncJob, shard int) bool {
	req, ok := j.requests[shard]
	return ok && s.machine.Accepts(req.response(shard, nil))
}

// hasMembershipSyncFrom reports whether a member is a pending source of a membership sync.
func (s *Shards) hasMembershipSyncFrom(source uint64) bool {
	return s.anyMembershipSync(func(shard int) bool { return slices.Contains(s.machine.PendingSources(shard), source) })
}

// dependsOn reports whether a membership sync needs a member to stay in the cluster. A source
// that has responded is still needed if its response has an effect only at the end of the sync.
// If another source crashes before then, a new round starts, and must get that response again:
//
//   - The source has listed members that it is itself waiting for.
//   - The source's GC watermarks may be the only record of a Delete that this node has missed.
func (s *Shards) dependsOn(source uint64) bool {
	return s.anyMembershipSync(func(shard int) bool {
		mayRecordDeletes := func(t *shardTransfer) bool {
			return t.source == source && t.mayHaveDeletes(s.store.Vectors.VersionVector(shard))
		}
		return s.machine.DependsOn(shard, source) || slices.ContainsFunc(s.transfersLocked(shard), mayRecordDeletes)
	})
}

// anyMembershipSync reports whether f returns true for a shard in a membership sync. It calls f
// with s.mu held.
func (s *Shards) anyMembershipSync(f func(shard int) bool) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for shard := range ring.Shards {
		if s.machine.InMembershipSync(shard) && f(shard) {
			return true
		}
	}
	return false
}

// runJob syncs the shards of j. It stops when a request fails, and leaves retries to the worker.
func (s *Shards) runJob(ctx context.Context, w *syncWorker, j *syncJob) {
	defer s.endJob(w, j, slices.Collect(maps.Keys(j.requests)))
	if !w.isIncremental {
		s.awaitRoom(ctx)
	}
	ahead := s.compareWith(ctx, j.source, j.requests, w.comparisonSlots)
	written := &pass{kind: writtenEntries, source: j.source, shards: ahead, slots: w.writtenSlots}
	if len(ahead) == 0 || !s.runPass(ctx, written) {
		return
	}
	s.recordCopiedWrites(j, ahead)

	// Run only one pass of remaining entries per source at a time. It has one page in flight, so a
	// later job's written entries get half of a slow link.
	if j.previous != nil {
		<-j.previous
	}
	remaining := &pass{kind: remainingEntries, source: j.source, shards: ahead, slots: w.remainingSlots}
	remaining.onDone = func(shard int, t *shardTransfer) { s.completeTransfer(j.requests[shard], shard, t) }
	for {
		s.dropObsoleteShards(w, j, remaining)
		if len(remaining.shards) == 0 || !s.advance(ctx, remaining) {
			return
		}
	}
}

// recordCopiedWrites records that j has copied the written entries of the given shards, which are
// sorted. It leaves its other shards to later jobs.
func (s *Shards) recordCopiedWrites(j *syncJob, shards []int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	j.hasCopiedWrites = true
	maps.DeleteFunc(j.requests, func(shard int, _ syncRequest) bool {
		_, isCopied := slices.BinarySearch(shards, shard)
		return !isCopied
	})
}

// dropObsoleteShards removes the shards from p whose responses the state machine no longer needs
// or would ignore.
func (s *Shards) dropObsoleteShards(w *syncWorker, j *syncJob, p *pass) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p.retain(func(shard int) bool {
		isNeeded := s.isValidLocked(j, shard) && s.isDueLocked(w, shard, j.source.Incarnation)
		if !isNeeded {
			delete(j.requests, shard)
		}
		return isNeeded
	})
}

// endJob forgets j, which has started with the given shards.
func (s *Shards) endJob(w *syncWorker, j *syncJob, shards []int) {
	id := j.source.Incarnation
	s.mu.Lock()
	w.jobs[id] = slices.DeleteFunc(w.jobs[id], func(other *syncJob) bool { return other == j })
	if len(w.jobs[id]) == 0 {
		delete(w.jobs, id)
	}
	// The responses may have made further sources due, and the worker's backoff has grown while j
	// was copying. A job that has only compared shards does not wake the worker. There is such a
	// job for almost every member, and each wake-up retries all sources that have failed.
	isDone := func(shard int) bool { return !s.isDueLocked(w, shard, id) }
	if j.hasCopiedWrites && slices.ContainsFunc(shards, isDone) {
		signal(w.wake)
	}
	s.mu.Unlock()
	close(j.done)
	// Wake WaitReady even if some shards are still syncing. Otherwise it could
	// block forever:
	//
	//  1. A source sends all shards but one, so the sync is incomplete.
	//  2. This node loses that shard. WaitReady checks before the other shards
	//     are marked as synced.
	//  3. The other shards become synced, and no further sync runs.
	s.local.View.Notify()
}

// completeTransfer reports a shard that has been copied to the state machine, unless the shard must
// be transferred again. t is nil if the source has sent nothing.
func (s *Shards) completeTransfer(req syncRequest, shard int, t *shardTransfer) {
	if t != nil && t.rejected && s.shouldRepeatTransfer(shard) {
		return
	}
	var pending []uint64
	if t != nil {
		pending = t.pendingSources
	}
	s.handleResponse(req.response(shard, pending), t)
}

// maxRepeatedTransfers limits how often a shard is transferred again because the local GC
// watermark rejected some of its entries.
const maxRepeatedTransfers = 8

// shouldRepeatTransfer is called after a transfer in which entries were rejected. It
// counts the attempt and reports whether to transfer the shard again. A valid
// entry can be rejected in this race:
//
//  1. The source sends a page of the shard.
//  2. A newer write reaches this node and expires, which raises the GC
//     watermark.
//  3. The page arrives. Its entries are below the watermark, so they may have
//     been deleted.
//
// On the next attempt the source has usually seen the newer write, and its
// entries are accepted. The number of attempts is limited in case the source
// has itself missed writes.
func (s *Shards) shouldRepeatTransfer(shard int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.progress[shard]
	if c == nil {
		c = new(syncProgress)
		s.progress[shard] = c
	}
	c.retries++
	return c.retries <= maxRepeatedTransfers
}

// A syncRequest captures the source and the shard's sync round when the sync of a
// shard starts, so that outdated responses can be detected.
type syncRequest struct {
	source shard.Member
	round  shard.Round
}

// response returns the input for the state machine after the shard has been
// synced from the request's source.
func (r syncRequest) response(shardNum int, pending []uint64) shard.Response {
	return shard.Response{Shard: shardNum, From: r.source, Round: r.round, Pending: pending}
}

// recordSyncedSource records that the source of req has itself synced a shard.
func (s *Shards) recordSyncedSource(req syncRequest, shardNum int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.machine.SourceIsSynced(shardNum, req.source.ID, req.round)
}

// handleResponse records that a shard has been synced from one source. t is the
// completed transfer, or nil if no data had to be copied.
func (s *Shards) handleResponse(a shard.Response, t *shardTransfer) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if t != nil && s.machine.Round(a.Shard) == a.Round && s.Syncing(a.Shard) {
		c := s.progress[a.Shard]
		if c == nil {
			c = new(syncProgress)
			s.progress[a.Shard] = c
		}
		if c.round != a.Round {
			c.round = a.Round
			c.transfers = nil
		}
		c.transfers = slices.DeleteFunc(c.transfers, func(o *shardTransfer) bool { return o.source == t.source })
		c.transfers = append(c.transfers, t)
	}
	if s.providesCopyLocked(a, t) {
		delete(s.gained, a.Shard)
	}
	s.machine.HandleResponse(a)
	s.reportLocked()
}

// providesCopyLocked reports whether a response and its transfer t, which may be nil, show
// that this node has the data of a gained shard. The source must have synced the shard. But
// a source may have marked the shard as synced because all copies were lost, before this node
// has learned of the loss. Two kinds of response therefore show nothing:
//
//   - The response of a new member.
//   - A response without a transfer, from a member that has gained the shard no earlier than
//     this node.
func (s *Shards) providesCopyLocked(a shard.Response, t *shardTransfer) bool {
	if !s.machine.Accepts(a) || !s.machine.IsSyncedSource(a.Shard, a.From.ID) || a.From.New {
		return false
	}
	previous := s.gained[a.Shard] // empty if this node has just discovered the cluster
	return t != nil || len(previous) == 0 || slices.Contains(previous, a.From.ID)
}

// reportLocked calls Node.OnSynced if shards have been synced since the last
// call and no shard is still syncing.
func (s *Shards) reportLocked() {
	if s.synced.shards > 0 && s.machine.SyncingCount() == 0 {
		received := s.traffic.received.Load()
		s.node.OnSynced(s.synced.shards, received-s.synced.bytes)
		s.synced = syncTotals{bytes: received}
	}
}

// transfersLocked returns the transfers of a shard that have completed in its current round.
func (s *Shards) transfersLocked(shard int) []*shardTransfer {
	if p := s.progress[shard]; p != nil && p.round == s.machine.Round(shard) {
		return p.transfers
	}
	return nil
}

// finishSyncLocked is the state machine's OnSynced callback. It runs after a
// shard has been synced from all sources and before the shard is served.
func (s *Shards) finishSyncLocked(shard int) {
	s.finishSync(shard, s.transfersLocked(shard))
	delete(s.progress, shard)
	delete(s.gained, shard)
	s.tags.lostEntries[shard].Store(false)
	s.restored[shard].Store(false)
	// Do not count a shard that never entered the syncing phase because it had
	// no sources.
	if s.Syncing(shard) {
		s.synced.shards++
	}
}
