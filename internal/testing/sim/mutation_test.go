package sim_test

import (
	"bytes"
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	mutations = flag.String("sim.mutations", "",
		`mutations to run: "all", or a prefix of their names such as "write:"`)
	trusted = flag.Bool("sim.trusted", false,
		"skip checking that each test passes without its mutation")
)

// An edit replaces a piece of source text. The old text must occur exactly once
// in the file.
type edit struct {
	file     string // path relative to the module root
	old, new string
}

// A mutation is a set of edits that removes one protocol rule from the code.
type mutation struct {
	name  string // the area and the rule that the edits remove
	edits []edit

	// The mutation must be detected either by running the simulation plan with
	// the given number of seeds, or by the given test.
	plan  string
	seeds int
	test  []string // package, -run pattern and extra flags
}

var table = slices.Concat(
	backgroundMutations,
	mainMutations, leaseMutations, sourceMutations, executionMutations, freshnessMutations, groupMutations,
	nestedMutations, podMutations, trafficMutations, logMutations, claimMutations, overloadMutations,
	behindMutations, transferMutations, asyncMutations,
	queueMutations,
	newcomerMutations, waitingMutations, memoryMutations, removalMutations,
	directMutations, batchMutations, updateMutations, hookMutations,
)

var mainMutations = []mutation{
	{
		name:  "handoff: the query before a load is repeated for a new primary",
		test:  []string{"./test", "TestLongWaitingPrimaryAsksItsSuccessor"},
		edits: []edit{{"internal/engine/repair/readrepair.go", "if ok || ctx.Err() != nil ||", "if true ||"}},
	},
	{
		name:  "handoff: a former primary drops its background refresh",
		test:  []string{"./test", "TestSuccessivePrimariesRetryLoadOnce"},
		edits: []edit{{"internal/engine/load/run.go", "return now != before &&", "return false &&"}},
	},
	{
		name: "write: a write gets a version above any version held by a replica",
		test: []string{"./test/components", "TestWriteGetsVersionAboveReplicas"},
		edits: []edit{
			{machineFile, "if !isUnconditional || ", "if isUnconditional || "},
		},
	},
	{name: "write: the higher version wins", plan: "calm", seeds: 20, edits: []edit{
		{"internal/state/store/store.go", "o.Compare(e.Order) >= 0", "o == e.Order"},
	}},
	{
		name: "write: an expired write is rejected and a known write is not reapplied",
		test: []string{"./test/components", "TestLateWriteIsRefused"},
		edits: []edit{
			{
				"internal/engine/replication/serve.go",
				"case late && !known():",
				"case late && false:",
			},
			{
				"internal/engine/replication/serve.go",
				"w.onPrimary.deadline != 0 && now > w.onPrimary.deadline",
				"w.onPrimary.deadline != 0 && now > w.onPrimary.deadline && false",
			},
			{
				"internal/engine/replication/operation.go",
				"o.findLocked(w.OpID) == nil",
				"o.findLocked(w.OpID) == nil || o.byID[w.OpID].replicated",
			},
		},
	},
	{
		name: "write: an expired Clear is rejected",
		test: []string{"./test/components", "TestAbandonedClearSpares"},
		edits: []edit{
			{"internal/engine/replication/clear.go", "watermark.Time > until", "watermark.Time == 0"},
		},
	},
	{
		name: "write: a write first aborts abandoned writes of its key",
		test: []string{"./test/components", "TestAbandonedWriteDoesNotOvertake"},
		edits: []edit{
			{"internal/engine/fence/fence.go", "return t.size.Load() == 0", "return true"},
		},
	},
	{
		name: "write: a Clear is aborted before it fails over",
		test: []string{"./test/components", "TestClearOverABrokenConnection"},
		edits: []edit{
			{"internal/engine/replication/clear.go", "&& call.Sent {", "&& call == nil {"},
		},
	},
	{name: "write: retries are deduplicated by their idempotency key", plan: "links", seeds: 300, edits: []edit{
		{
			"internal/engine/replication/operation.go",
			"o.findLocked(w.OpID) == nil",
			"true",
		},
	}},
	{
		name: "write: a retry queries the replicas for an earlier attempt",
		test: []string{"./test/components", "TestRetryAfterPrimaryDiesIsIdempotent"},
		edits: []edit{
			{"internal/engine/replication/execution.go", "wr.recoverAttempts(ctx, ns, writes)", ""},
		},
	},
	{
		name: "write: a write that was applied and then superseded gets no new version",
		test: []string{"./test/components", "TestPausedPrimaryDoesNotRepeatWrite"},
		edits: []edit{
			{"internal/engine/replication/replica.go", "case wr.operations.wasApplied(it.OpID):", "case false:"},
		},
	},
	{
		name: "write: a watermark does not bring back a replaced write",
		test: []string{"./test/components", "TestRejectedWriteStaysReplacedAfterEviction"},
		edits: []edit{
			{"internal/engine/replication/unconditional.go", "if !wr.isReplacedOrDiscarded(it) {", "if true {"},
		},
	},
	{
		name: "write: a stored write gets a version above a watermark",
		test: []string{"./test/components", "TestRejectedWriteReachesSuccessor"},
		edits: []edit{
			{"internal/engine/replication/unconditional.go", "if !wr.isReplacedOrDiscarded(it) {", "if false {"},
		},
	},
	{
		name: "write: a write that a repair has removed gets a new version",
		test: []string{"./internal/engine/replication", "TestSupersededByRejectionReason"},
		edits: []edit{
			{"internal/state/store/store.go", ".Load() >= v.Time", ".Load() == 1"},
		},
	},
	{
		name: "write: the watermark of an expired load supersedes a write",
		test: []string{"./internal/engine/replication", "TestSupersededByRejectionReason"},
		edits: []edit{
			{"internal/engine/replication/unconditional.go", "&& wr.isReplacedOrDiscarded(rejected))", "&& false)"},
		},
	},
	{
		name: "write: a superseded write waits for its replacement to reach the replica",
		test: []string{"./test/components", "TestRejectedWriteNeedsReplacement"},
		edits: []edit{
			{"internal/engine/replication/replacement.go", "if !hasWrittenValue || ", "if hasWrittenValue || "},
		},
	},
	{
		name: "write: a batch confirms replacements after its last round",
		test: []string{"./test/components", "TestRejectedWriteNeedsReplacement"},
		edits: []edit{
			{"internal/engine/replication/replicate.go", " || len(x.unconfirmed) > 0 {", " {"},
		},
	},
	{
		name: "write: a batch does not wait for replacements before it resends its writes",
		test: []string{"./test/components", "TestRejectedBatchesDoNotWaitForEachOther"},
		edits: []edit{
			{"internal/engine/replication/unconditional.go", "if len(retry) == 0 {", "if true {"},
		},
	},
	{
		name: "write: a rejected write invalidates the replica's load",
		test: []string{"./test/components", "TestRejectedWriteInvalidatesLoadOnReplica"},
		edits: []edit{
			{"internal/engine/replication/replica.go", "if !applied && !held.HasEntry && it.OpID != 0 {", "if false {"},
		},
	},
	{
		name: "write: a write that a previous owner only forwards does not count as applied",
		test: []string{"./internal/engine/replication", "TestForwardedWriteIsNotRecordedAsApplied"},
		edits: []edit{
			{"internal/engine/replication/replica.go", "opLog = wr.forwarded", "_ = wr.forwarded"},
		},
	},
	{
		name: "write: a retry reapplies a write that was applied but is no longer stored",
		test: []string{"./internal/engine/replication", "TestRetryReappliesDroppedWrite"},
		edits: []edit{
			{"internal/engine/replication/recovery.go", "wr.reapply(ns, w, w.version)", "_ = wr.reapply"},
		},
	},
	{
		name: "repair: entries from an incomplete transfer get a local sequence number",
		test: []string{"./internal/engine/repair", "TestUntrackedEntriesGetSequenceNumber"},
		edits: []edit{
			{"internal/engine/repair/untracked.go", "s.store.Vectors.NextSeq(shard)", "_ = shard"},
		},
	},
	{name: "load: a write detaches the key's in-flight loads", plan: "loads", seeds: 20, edits: []edit{
		{"internal/state/store/store.go", "if e.Order.IsWrite() && !onlyTouches", "if false && !onlyTouches"},
		{"internal/engine/load/wait.go", "f != nil && l.predatesWriteLocked(f)", "f != nil && false"},
	}},
	{
		name:  "load: a loaded value is older than writes made since the load started",
		plan:  "loads",
		seeds: 20,
		edits: []edit{
			{
				"internal/engine/load/fill.go",
				"e.Order = order",
				"e.Order = version.OfWrite(l.local.HLC.Next())",
			},
			{"internal/state/store/store.go", "if e.Order.IsWrite() && !onlyTouches", "if false && !onlyTouches"},
		},
	},
	{name: "load: concurrent loads of a key are coalesced", plan: "loads", seeds: 20, edits: []edit{
		{"internal/engine/load/wait.go", "if f == nil || f == avoid", "if true || f == avoid"},
	}},
	{
		name: "load: a load keeps running for callers whose connection broke",
		test: []string{"./test/components", "TestConnectionBreaksDuringLoad"},
		edits: []edit{
			{"internal/engine/load/load.go", "case f.phase == running:", "case f == nil:"},
		},
	},
	{
		name: "membership: local scheduler lag delays declaring a peer dead",
		test: []string{"./internal/network/gossip", "TestSchedulerLagExtendsSuspicion"},
		edits: []edit{
			{"internal/network/gossip/delegate.go", "grace >= d.g.timing.minGrace()", "grace < 0"},
		},
	},
	{
		name: "membership: scheduler lag does not count as a peer's silence",
		test: []string{"./internal/network/gossip", "TestGracePeriodLastsThroughOverload"},
		edits: []edit{
			{"internal/network/gossip/grace.go", "silence-g.cfg.SchedulerLag(silence) <", "silence <"},
		},
	},
	{
		name: "load: a queued load is shed when it cannot finish in time",
		test: []string{"./internal/engine/load", "TestQueuedLoadIsShed"},
		edits: []edit{
			{"internal/engine/load/wait.go", "margin = max(margin, fastest)", "margin = min(margin, fastest)"},
		},
	},
	{
		name: "load: a keepalive extends a delegated load",
		test: []string{"./test", "TestLongLoadWithoutCallers"},
		edits: []edit{
			{
				"internal/engine/load/report.go",
				"f != nil {\n\t\t\tf.external.heardAt",
				"false {\n\t\t\tf.external.heardAt",
			},
		},
	},
	{
		name:  "load: an owner without a loader delegates the load to the caller",
		plan:  "cacheless",
		seeds: 400,
		edits: []edit{
			{"internal/engine/load/delegate.go", "!w.req.Delegate.Start(loads)", "true"},
		},
	},
	{
		name:  "load: a fast miss checks for a load in flight",
		test:  []string{"./test/components", "TestMissBeforeLoadNeedsNoHandler"},
		edits: []edit{{"internal/engine/read/serve.go", "if rd.loader.IsLoading(ns, key) {", "if false {"}},
	},
	{
		name: "load: a new owner waits for the previous owner's load",
		test: []string{"./test/components", "TestPrimaryChangesDuringLoad"},
		edits: []edit{
			{
				"internal/engine/repair/readrepair.go",
				"loaders := v.PossibleLoaders(shard, time.Now())",
				"loaders := v.PossibleLoaders(shard, time.Now())[:0]",
			},
		},
	},
	{
		name:  "load: a successor asks a leaving primary",
		test:  []string{"./test/components", "TestSuccessorAsksLeavingPrimary"},
		edits: []edit{{"internal/engine/repair/readrepair.go", "m.State == ring.Leaving &&", "m.Aside &&"}},
	},
	{
		name:  "load: a leaving primary finishes its loads",
		test:  []string{"./test/components", "TestShutdownFinishesLoads"},
		edits: []edit{{"node.go", "\twithTimeout(loadDrainTimeout, n.loader.Drain)\n", ""}},
	},
	{
		name: "load: a new owner waits for a departed member's load",
		test: []string{"./test/components", "TestPrimaryChangesDuringLoad"},
		edits: []edit{
			{"internal/state/cluster/view.go", "v.departed = departedMembers(before, v, now)", "v.departed = nil"},
		},
	},
	{
		name: "load: a value loaded for another owner is replicated before the load returns",
		test: []string{"./test/components", "TestValueLoadedByPreviousOwnerIsFound"},
		edits: []edit{
			{"internal/engine/replication/replicator.go", "if len(urgent) == 0 {", "if true {"},
		},
	},
	{
		name: "load: an owner without a loader does not report a loadable key as absent",
		test: []string{"./test", "TestLoadIsDelegatedThroughRelay"},
		edits: []edit{
			{
				"internal/engine/read/serve.go",
				"onlyCallerCanLoad := q.canLoad && !s.ns.CanLoad()",
				"onlyCallerCanLoad := false",
			},
		},
	},
	{name: "write: the replicas must prepare a conditional write", plan: "rmw", seeds: 60, edits: []edit{
		{
			"internal/engine/replication/conditional.go",
			"x.wr.otherReplicas(buf[:], x.ns, p.Key)",
			"buf[:0]",
		},
	}},
	{
		name:  "write: a conditional write replaces only the version that it evaluated",
		plan:  "calm",
		seeds: 60,
		edits: []edit{
			{"internal/engine/turn/turn.go", "if !busy || (turn", "if true || (turn"},
			{"internal/engine/replication/conditional.go", "store.FromRequest, &base)", "store.FromRequest, nil)"},
		},
	},
	{
		name: "write: a primary waits for prepared writes before evaluating a condition",
		test: []string{"./internal/engine/replication", "TestNewPrimaryWaitsForPreparedWrite"},
		edits: []edit{
			{"internal/engine/replication/prepare.go", "return ok && st.opID != opID &&", "return ok && false &&"},
		},
	},
	{
		name: "write: a conditional write requires the same view on coordinator and primary",
		test: []string{"./internal/engine/replication", "TestConditionalWriteRequiresMatchingView"},
		edits: []edit{
			{
				"internal/engine/replication/serve.go",
				"case w.NeedsPrimary() && request.digest != v.Digest",
				"case w.Cond && v == nil",
			},
		},
	},
	{
		name: "read: an owner's near cache is never older than its store",
		test: []string{"./test", "TestReplicaDoesNotNearCacheDeletedValue"},
		edits: []edit{
			{"internal/engine/core/near.go", "if r.Found && t.Owned && ", "if false && "},
		},
	},
	{
		name: "read: a value that changed during a read is not added to the near cache",
		test: []string{"./test", "TestNearCacheSkipsValueChangedDuringDecode"},
		edits: []edit{
			{"internal/engine/read/hits.go", " && held.Version.Load == o.brief.Load", ""},
		},
	},
	{
		name: "read: the near cache generation is read before the store is rechecked",
		test: []string{".", "TestWriteDuringLocalHitSkipsNearCache"},
		edits: []edit{
			{"internal/engine/read/hits.go", "generation = h.Cache.Generation(o.nearHash)", ""},
			{"internal/engine/read/hits.go", "return generation, c,", "return h.Cache.Generation(o.nearHash), c,"},
		},
	},
	{
		name: "read: a value from a shard that is no longer owned is not added to the near cache",
		test: []string{"./test", "TestNearCacheSkipsShardLostDuringDecode"},
		edits: []edit{
			{"internal/engine/read/hits.go", "if !h.shards.OwnsSynced(int(o.key.Shard)) {", "if o == nil {"},
		},
	},
	{name: "write: a write waits for all of its replicas", plan: "crash", seeds: 40, edits: []edit{
		{"internal/engine/replication/replicate.go", "d.start(x)", "d.start(make(arrivals, 1))"},
	}},
	{
		name: "write: the view is rechecked before a write is acknowledged",
		test: []string{"./test", "TestAcknowledgedWriteReachesPendingOwners"},
		edits: []edit{
			{"internal/engine/replication/replicate.go", "\t\treturn primary.ViewChanged\n", ""},
		},
	},
	{
		name: "write: a write that no owner accepts waits for failover",
		test: []string{"./test", "TestCallsSurviveDeathOfAllOwners"},
		edits: []edit{
			{
				"internal/engine/replication/coordinator.go",
				"wr.local.Clock.Elapsed()-ownersLost <= wr.local.Timeouts.Failover",
				"wr.local.Clock.Elapsed() < 0",
			},
		},
	},
	{name: "write: a Delete leaves a tombstone", plan: "split-brain", seeds: 300, edits: []edit{
		{
			"internal/engine/replication/unconditional.go",
			"e.Expires = wr.local.Clock.Elapsed() + store.TombstoneTime",
			"e.Expires = wr.local.Clock.Elapsed() + 1",
		},
		// The GC watermark would otherwise take over from the expired
		// tombstone.
		{"internal/state/store/watermark.go", "if write.IsZero() || ", "if k != nil || "},
	}},
	{
		name: "write: a Clear leaves a watermark",
		test: []string{"./internal/state/store", "TestClearRejectsOlderEntries"},
		edits: []edit{
			{"internal/state/store/clear.go", "cost = s.clears.setLocked(ns, shard, watermark)", "cost = 0"},
		},
	},
	{
		name: "write: a Clear is replicated to previous owners",
		test: []string{"./test", "TestClearReachesPreviousOwners"},
		edits: []edit{
			{
				"internal/engine/replication/watermark.go",
				"for _, to := range targets {",
				"for _, to := range targets[:len(v.WriteReplicas(shard))] {",
			},
		},
	},
	{name: "write: an evicted write raises the GC watermark", plan: "tiny", seeds: 60, edits: []edit{
		{"internal/state/store/store.go", "\ts.RaiseKeyWatermark(&e.Key, order.Write)\n", ""},
	}},
	{
		name: "write: a GC watermark is scoped to its key",
		test: []string{"./test", "TestGCWatermarkAfterPartitionSparesOtherKeys"},
		edits: []edit{
			{"internal/model/version/watermark.go", "max(uint32(hash), 1)", "0"},
		},
	},
	{
		name: "repair: a node that regains a shard first drops its outdated entries",
		test: []string{"./test", "TestRegainedShardStartsEmpty"},
		edits: []edit{
			{
				"internal/engine/repair/orphans.go",
				"; orphaned && s.outdatedLocked(shard, l) {",
				"; orphaned && s.outdatedLocked(shard, l) && false {",
			},
		},
	},
	{
		name: "repair: an orphaned shard expires unless its handoff is pending",
		test: []string{"./test", "TestMisroutedWriteIsNotServedLater"},
		edits: []edit{
			{
				"internal/engine/repair/orphans.go",
				"return !s.antiEntropy.pendingHandoff[shard].Load() &&",
				"return s.local.Ctx == nil &&",
			},
		},
	},
	{
		name:  "read: a node that does not own a key replies that it is not the owner",
		plan:  "storm",
		seeds: 40,
		edits: []edit{
			{
				"internal/engine/read/serve.go",
				"return rd.resultReply(Result{Err: own.err})",
				"return mux.Reply{Code: protocol.ReplyAbsent}",
			},
		},
	},
	{
		name: "write: a replica with a different view forwards the write",
		test: []string{"./test", "TestWriteIsForwardedToOwnersUnknownToPrimary", "-test.count=20"},
		edits: []edit{
			{
				"internal/engine/replication/replica.go",
				"len(changed) > 0 && req.Fields.Digest != ",
				"len(changed) < 0 && req.Fields.Digest != ",
			},
		},
	},
	{
		name: "write: a replica with a different view forwards the Clear",
		test: []string{"./test", "TestClearIsForwardedToOwnersUnknownToOrigin"},
		edits: []edit{
			{
				"internal/engine/replication/clear.go",
				"len(changed) > 0 && req.Fields.Digest != ",
				"len(changed) < 0 && req.Fields.Digest != ",
			},
		},
	},
	{
		name: "membership: a node that has left does not serve joins",
		test: []string{"./test", "TestJoinThroughDepartedNodeFails"},
		edits: []edit{
			{
				"internal/network/membership/membership.go",
				"case ms.hasLeft() && purpose == mux.PurposeStream:",
				"case ms.hasLeft() && purpose == 0:",
			},
		},
	},
	{
		name: "membership: connections to a leaving node stay open for calls in flight",
		test: []string{"./test", "TestLeavingNodeFinishesRequestsInFlight"},
		edits: []edit{
			{
				"internal/network/peer/pool.go",
				"for _, incarnation := range v.Lost(before) {",
				"for incarnation := range *p.known.Load() {\n" +
					"\t\tif _, ok := v.Find(incarnation); ok {\n\t\t\tcontinue\n\t\t}",
			},
		},
	},
	{
		name: "write: writes are replicated to members that joined recently",
		test: []string{"./internal/state/cluster", "TestNewMembersReceiveAllWrites"},
		edits: []edit{
			{"internal/state/cluster/owners.go", "if now.Sub(v.Since) < v.grace {", "if now.Sub(v.Since) < 0 {"},
		},
	},
	{
		name:  "group: a member that reaches a lease holder has not lost the quorum",
		test:  []string{"./test", "TestCutLinkToDistantLeader", "-test.count=3"},
		edits: []edit{{"internal/engine/group/renew.go", "(forwards || r.leaseUntil.Load() != 0)", "forwards"}},
	},
	{
		name:  "group: a pause does not count as time without a quorum",
		test:  []string{"./test", "TestShortPauseAfterFailedRenewal", "-test.count=40"},
		edits: []edit{{"internal/engine/group/group.go", "2*g.tickInterval()", "time.Hour"}},
	},
	sourceRule("group: starvation does not count as time without a quorum", "TestStarvedMemberReportsNoLostQuorum",
		"internal/engine/group/group.go", "if g.IsSteady() {", "if true {"),
	{
		name:  "membership: a missed broadcast is repaired within the grace period",
		test:  []string{"./internal/state/cluster", "TestNoteMismatch"},
		edits: []edit{{"internal/state/cluster/view.go", "elapsed < v.grace/2 {", "elapsed < v.grace {"}},
	},
	{
		name:  "network: a member behind a cut link is reached through a relay",
		plan:  "link-relay",
		seeds: 20,
		edits: []edit{
			{
				"internal/network/peer/liveness.go",
				"l.broken = true\n\tl.relay = relay",
				"l.broken = true\n\tl.relay = nil",
			},
		},
	},
	{
		name:  "network: a refused dial means death only if no relay reaches the member",
		plan:  "resets",
		seeds: 40,
		edits: []edit{
			{
				"internal/network/peer/route.go",
				"via, gone := p.searchRelay(ctx, m, r, r.diagnosisScope())\n\tverdict",
				"via, gone := (*ring.Member)(nil), true\n\tverdict",
			},
			{"internal/network/peer/route.go", " && !p.Inbound.hasConnFrom(ctx, m.Incarnation) {", " {"},
		},
	},
	{
		name:  "network: a slow peer is pinged in time",
		test:  []string{"./test", "TestWaitTellsSlowFromSilent"},
		edits: []edit{{"internal/network/peer/liveness.go", "t.silence/10", "t.silence/3"}},
	},
	{
		name:  "network: a relay applies the wait of the caller",
		test:  []string{"./test", "TestWaitTellsSlowFromSilent"},
		edits: []edit{{"internal/network/peer/forward.go", "Silence: f.Silence, ", ""}},
	},
	{
		name:  "network: large bodies are paced",
		test:  []string{"./test", "TestLargeValuesDoNotBlockSmallWrites"},
		edits: []edit{{"internal/network/peer/large.go", "p.link.Paced || ", ""}},
	},
	{
		name:  "network: shard transfers are paced",
		test:  []string{"./test", "TestShardTransferDoesNotStarveCalls"},
		edits: []edit{{"internal/network/peer/large.go", " || hasBulkResponse(op)", ""}},
	},
	{
		name:  "network: closed connections count while their handlers run",
		test:  []string{"./test", "TestClosedConnectionsCountUntilHandlersReturn"},
		edits: []edit{{"internal/network/peer/inbound.go", "closing >= limit", "closing < 0"}},
	},
	{
		name: "network: a sample of members does not prove an exit",
		test: []string{"./test", "TestResetsInLargeClusterAreNotExits"},
		edits: []edit{
			{"internal/network/peer/route.go", "\t\treturn searchWide\n", "\t\treturn searchRecheck\n"},
		},
	},
	{
		name: "network: only a recent refused dial counts as evidence of death",
		test: []string{"./test", "TestStaleRefusalsDoNotProveDeath"},
		edits: []edit{
			{
				"internal/network/peer/connector.go",
				"if c.err == nil || !c.attemptedAt.Before(since) {",
				"if c != nil {",
			},
		},
	},
	{
		name: "load: there is no local fallback load while a relay can reach an owner",
		test: []string{"./test", "TestReadsWaitForRelayToOwners"},
		edits: []edit{
			{"internal/engine/read/steps.go", "if left > 0 &&", "if false &&"},
		},
	},
	{name: "write: writes are replicated to pending owners", plan: "storm", seeds: 100, edits: []edit{
		{"internal/state/cluster/owners.go", "if v.Target != v.Current {", "if v.Target == nil {"},
	}},
	{
		name: "read: a read falls back to pending owners when no owner responds",
		test: []string{"./test", "TestLastOwnerDies"},
		edits: []edit{
			{
				"internal/engine/route/route.go",
				"m.plan.Kind != Refresh:",
				"false:",
			},
		},
	},
	{
		name: "repair: reads ask both sides after a partition heals",
		test: []string{"./test", "TestNoStaleReadFromOwnerThatHealsLate"},
		edits: []edit{
			{
				"internal/engine/repair/shards.go",
				"!known && !m.IsNew()",
				"!known && m.IsNew()",
			},
		},
	},
	{
		name: "repair: anti-entropy finds writes that a replica missed",
		test: []string{"./test", "TestMissedWritesAreRepaired"},
		edits: []edit{
			{"internal/engine/repair/antientropy.go", "if c.shards.peers.Healthy(k.To) {", "if k.Items == nil {"},
		},
	},
	{
		name: "repair: anti-entropy covers orphaned shards with a pending handoff",
		test: []string{"./test", "TestRegainedShardStartsEmpty|TestWritesAreRepairedAfterAsymmetricPartition"},
		edits: []edit{
			{"internal/engine/repair/antientropy.go", "!c.pendingHandoff[shard].Load() && ", ""},
		},
	},
	{
		name: "shard: a previous table is retired only after all members have moved on",
		test: []string{"./internal/state/cluster", "TestPreviousTablesRetireAfterAdoption"},
		edits: []edit{
			{"internal/state/cluster/retire.go", " == len(v.Members)", " > 0"},
		},
	},
	{
		name: "shard: a node that was declared dead resyncs from the other replicas",
		// Only about one run in six depends on this rule.
		test: []string{"./test", "TestNodeDeclaredDeadResyncsWithoutViewChange", "-test.count=80"},
		edits: []edit{
			{"heartbeat.go", "\tn.shards.DeclaredDead()\n", ""},
		},
	},
	{name: "shard: a member that rejoined is a sync source", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "if known.rejoins > 0 || healed {", "if healed {"},
	}},
	{name: "shard: members from the other side of a partition are sync sources", test: rule, edits: []edit{
		{
			"internal/engine/shard/machine.go",
			"if known.rejoins > 0 || healed {",
			"if known.rejoins > 0 || healed && known.rejoins > 0 {",
		},
	}},
	{name: "shard: the replicas in the previous view are sync sources", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "\t\t\t\ts.candidates = m.view.AppendPossibleReplicas(nil, i)\n", ""},
	}},
	{name: "shard: the death of a pending source restarts the sync", test: rule, edits: []edit{
		{
			"internal/engine/shard/machine.go",
			"case m.Phase(i) == Syncing && slices.ContainsFunc(m.pendingSources(s), gone):",
			"case m.Phase(i) == Syncing && i < 0:",
		},
	}},
	{name: "shard: after a pause, every replica is a sync source", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "\t\ts.afterPause = true\n", ""},
	}},
	{name: "shard: a response from an earlier round is ignored", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "a.Round == s.round && ", ""},
	}},
	{name: "shard: a response from before its sender rejoined is ignored", test: rule, edits: []edit{
		{
			"internal/engine/shard/machine.go",
			"isSameMember := m.alive[a.From.ID].matches(a.From) ||",
			"isSameMember := true ||",
		},
	}},
	{name: "shard: a full sync inherits the pending sources of its sources", test: rule, edits: []edit{
		{
			"internal/engine/shard/machine.go",
			"if h != nil && s.fullSync {",
			"if h != nil && s.fullSync && len(h.pending) < 0 {",
		},
	}},
	{name: "shard: a peer that is ahead is a sync source", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "lastResponse{from: from, ahead: true}", "lastResponse{from: from}"},
	}},
	{
		name: "repair: an entry that all sources have garbage-collected is dropped",
		test: []string{"./test", "TestDeleteOutlivesTombstoneForPausedNode"},
		edits: []edit{
			{"internal/engine/repair/transfer.go", "\tif mayHaveDeletes {\n", "\tif mayHaveDeletes && shard < 0 {\n"},
		},
	},
	{
		name: "repair: the version vector of a fully fetched source is merged",
		test: []string{"./internal/engine/repair", "TestUntrackedEntriesGetSequenceNumber"},
		edits: []edit{
			{"internal/engine/repair/transfer.go", "\t\ts.store.Vectors.Merge(shard, t.vector)\n", "\t\t_ = t\n"},
		},
	},
	{name: "read: a syncing owner fetches the key from the other replicas", plan: "storm", seeds: 60, edits: []edit{
		{"internal/engine/repair/readrepair.go", "for !s.Synced(shard) {", "for shard < 0 {"},
	}},
	{name: "expiry: expiry is sent as the remaining TTL", plan: "storm", seeds: 40, edits: []edit{
		{
			"internal/model/protocol/entry.go",
			"remaining := max(expires-t.elapsed, 0)",
			"remaining := max(expires-t.elapsed, time.Hour)",
		},
	}},
	{
		name: "expiry: a clock adjustment does not shorten TTLs",
		test: []string{"./test", "TestClockStepDoesNotAffectExpiry"},
		edits: []edit{
			{"internal/base/clock/skew.go", "max(offset, time.Duration(s.maxAdvertised.Load()))", "offset"},
		},
	},
	{
		name: "expiry: a read renews the idle TTL on all replicas",
		test: []string{"./test", "TestIdleTTLRenewsAllKeysOnReplicas"},
		edits: []edit{
			{
				"internal/engine/repair/renewals.go",
				"for shard, keys := range byShard {",
				"clear(byShard)\n\tfor shard, keys := range byShard {",
			},
		},
	},
	{name: "pause: a process pause is detected", plan: "pause", seeds: 40, edits: []edit{
		{
			"internal/base/clock/pause.go",
			"if p.gapUntil(now) > p.limit {\n\t\tp.recordPause",
			"if p.gapUntil(now) > p.limit*1000000 {\n\t\tp.recordPause",
		},
	}},
	{name: "pause: a resumed node serves no requests until it has rejoined", plan: "stop", seeds: 400, edits: []edit{
		{"internal/engine/repair/rejoin.go", "s.pause.isRejoining.Store(true)", ""},
	}},
	{
		name: "pause: a resumed node looks for replacements of members that are gone",
		test: []string{"./test", "TestPeersAreReplacedDuringPause", "-test.count=10"},
		edits: []edit{
			{"internal/engine/repair/rejoin.go", "!searched || !peer.IsGone(err):", "!peer.IsGone(err):"},
		},
	},
	{name: "pause: a resumed node contacts the seeds again", test: []string{
		"./test", "TestPeersAreReplacedDuringPause", "-test.count=10",
	}, edits: []edit{
		{"internal/engine/repair/rejoin.go", "!searched || !peer.IsGone(err):", "!peer.IsGone(err):"},
		{
			"internal/engine/repair/rejoin.go",
			"if others && agreed ",
			"if others = len(v.Members) > 1; others && agreed ",
		},
		{"internal/network/membership/pace.go", " && (!p.ms.shards.IsRejoining() || !p.needsResync(ctx, addr))", ""},
	}},
	{
		name: "pause: entries held only by paused owners are treated as possibly deleted",
		test: []string{"./test", "TestDeleteSurvivesPauseOfTwoOfThreeOwners", "-test.count=10"},
		edits: []edit{
			{
				"internal/engine/repair/readrepair.go",
				"return !isOnSyncedReplica",
				"return !isOnSyncedReplica && len(holders) == 0",
			},
		},
	},
	sourceRule("clock: a wrong clock is reported", "TestWrongClockMovesNoShard",
		"internal/base/clock/skew.go", "is := distance > MaxSkew ||", "is := distance > MaxSkew*1000000 ||"),
	sourceRule("clock: versions follow the median", "TestWrongClockMovesNoShard",
		"internal/base/clock/skew.go", "int64(elapsed) >= s.medianUntil.Load()", "true"),
	{name: "clock: a majority is needed", test: []string{"./internal/base/clock", "TestMedianTime"}, edits: []edit{
		{"internal/base/clock/skew.go", "min(median, limit)", "median"},
	}},
	sourceRule("clock: an unused clock affects no peer", "TestStartWithWrongClock",
		"internal/model/version/clock.go", "if c.base.Load() == 0 {", "if false {"),
	sourceRule("clock: a new member follows the cluster", "TestNewMembersFollowVersionsOfCluster",
		"internal/network/peer/clocks.go", "p.HLC.Follow(slices.Min(ahead))", ""),
	sourceRule("clock: the oldest member is followed", "TestOldestMemberKeepsItsVersions",
		"internal/network/peer/clocks.go", "if i == 0 ||", "if i < 0 ||"),
	sourceRule("clock: lost members count toward the majority", "TestMinorityOfClocksMovesNoVersion",
		"internal/base/clock/skew.go", "max(members, s.peak)", "len(s.members)"),
	sourceRule("clock: a snapshot that was loaded with a wrong clock is replaced", "TestRebootWithWrongClock",
		"internal/engine/repair/transfer.go", "s.dropIfRestoredWithWrongClock(part[i])", ""),
	sourceRule("clock: a lone clock is rewound", "TestLoneWrongClockIsRewound",
		"internal/network/peer/clocks.go", "p.HLC.Rewind(slices.Max(behind), tolerance)", ""),
	{
		name: "membership: the size of node metadata is limited",
		test: []string{
			"./internal/model/protocol",
			"FuzzNodeMeta|TestDecodeNodeMetaRejectsMalformedInput|TestNodeMetaRoundTrip",
		},
		edits: []edit{
			{"internal/model/protocol/nodemeta.go", "len(b) == 0 || len(b) > MaxNodeMetaBytes", "len(b) == 0"},
		},
	},
	{name: "membership: a node that lost members contacts the seeds", plan: "reboot", seeds: 20, edits: []edit{
		{
			"internal/network/membership/discovery.go",
			"func (d *discovery) membersLost() { trySignal(d.lost) }",
			"func (d *discovery) membersLost() {}",
		},
		{
			"internal/network/membership/discovery.go",
			"refusal.Code != mux.RefusedIncarnation ||",
			"refusal.Code != 0 ||",
		},
	}},
	{
		name: "membership: a starting node without peers waits for its seeds",
		test: []string{"./test/components", "TestPodsAreNotReadyBeforeTheirNameResolves"},
		edits: []edit{
			{"internal/network/membership/ready.go", "if waiting == nil && ", "if (waiting == nil || true) && "},
		},
	},
	{
		name: "membership: seeds are trusted only if they list the node",
		test: []string{"./test/components", "TestReadinessOfNodeWithoutPeers"},
		edits: []edit{
			{"internal/network/membership/seedwait.go", "listed := false", "listed := true"},
		},
	},
	{
		name: "network: a node is not ready alone before it has tried all seeds",
		test: []string{"./test/components", "TestReadinessWithManyStaticSeeds", "-test.count=5"},
		edits: []edit{
			{"internal/network/membership/discovery.go", "errors.Join(discoverErr, errRoundIncomplete)", "discoverErr"},
		},
	},
	{
		name: "membership: the wait for the seeds does not resume",
		test: []string{"./test/components", "TestSeedWaitEnds"},
		edits: []edit{
			{
				"internal/network/membership/seedwait.go",
				"len(w.ms.peers.Members()) > 0 {\n\t\tw.update(nil)",
				"len(w.ms.peers.Members()) > 0 {",
			},
		},
	},
	{
		name: "membership: one connection to itself does not prove a node's address",
		test: []string{"./test/components", "TestLoadBalancerAsSeed"},
		edits: []edit{
			{"internal/network/membership/seedwait.go", "selfDials = 10", "selfDials = 1"},
		},
	},
	{name: "network: a half-open connection is closed", plan: "dead-conns", seeds: 20, edits: []edit{
		{
			"internal/network/mux/keepalive.go",
			"timeout := c.opts.SilenceTimeout - interval",
			"timeout := 1000 * c.opts.SilenceTimeout",
		},
		{
			"internal/network/peer/pool.go",
			"for _, incarnation := range v.Lost(before) {\n\t\tif r := p.Find(incarnation); r != nil {",
			"for _, incarnation := range v.Lost(before) {\n\t\tif r := p.Find(incarnation); r == nil {",
		},
	}},
	{
		name: "network: a handler detects that its caller is unreachable",
		test: []string{
			"./internal/network/mux",
			"TestKeepaliveAfterPackets|TestKeepaliveAfterProcessPause|TestKeepaliveAfterProgressReply|" +
				"TestKeepaliveDetectsOneWayPartition|TestKeepaliveDuringLargeTransfer|" +
				"TestKeepaliveDuringLongCall|TestKeepaliveExcludesSchedulerLag|" +
				"TestKeepaliveToleratesShortPartition|TestKeepaliveUnderContinuousSends",
		},
		edits: []edit{
			{"internal/network/mux/serve.go", "c.requirePingLocked()", "_ = c.requirePingLocked"},
		},
	},
	{
		name: "network: only a pong answers a keepalive ping",
		test: []string{"./internal/network/mux", "TestKeepaliveDetectsOneWayPartition"},
		edits: []edit{
			{
				"internal/network/mux/keepalive.go",
				"c.traffic.pongs.Load() == c.keepalive.pongs",
				"c.traffic.pongs.Load() == c.keepalive.pongs && c.traffic.bytesIn.Load() == c.keepalive.bytesIn",
			},
		},
	},
	{
		name: "network: both endpoints prove that they know the secret",
		test: []string{
			"./internal/network/mux",
			"FuzzClientHandshake|FuzzServerHandshake|TestHandshake|TestHandshakeErrorText|" +
				"TestHandshakeNamesTooLong|TestHandshakeTable|TestReflection|TestReplay",
		},
		edits: []edit{
			{"internal/network/mux/handshake.go", "secret != \"\" && hmac.Equal(", "secret != \"\" || hmac.Equal("},
		},
	},
	{
		name: "network: a modified record is reported",
		test: []string{"./internal/network/mux", "TestTamperedRecords"},
		edits: []edit{
			{"internal/network/mux/tls.go", "return n, markTampered(err)", "return n, err"},
		},
	},
	{
		name: "network: inner TLS requires version 1.3",
		test: []string{"./internal/network/mux", "TestForwardSecrecy"},
		edits: []edit{
			{"internal/network/mux/tls.go", "tls.VersionTLS13", "tls.VersionTLS12"},
		},
	},
	{
		name: "network: a proof is bound to its TLS session",
		test: []string{"./internal/network/mux", "TestInnerTLSTerminatedByAttacker"},
		edits: []edit{
			{
				"internal/network/mux/handshake.go",
				"Domain), clientHello, serverHello, binding",
				"Domain), clientHello, serverHello",
			},
		},
	},
	{
		name: "network: a proof covers the hellos",
		test: []string{"./internal/network/mux", "TestForcedInnerTLS"},
		edits: []edit{
			{"internal/network/mux/handshake.go", "Domain), clientHello, serverHello,", "Domain),"},
		},
	},
	{
		name: "network: a proof cannot be reflected",
		test: []string{"./internal/network/mux", "TestReflection"},
		edits: []edit{
			{"internal/network/mux/identity.go", "[]byte(role), ", ""},
		},
	},
	{
		name: "network: TLS must be end to end",
		test: []string{"./test", "TestTLSTerminatingProxyIsDetected"},
		edits: []edit{
			{
				"internal/network/mux/handshake.go",
				"s.local.Secret == \"\" || bytes.Equal(own, h.channel)",
				"s.local.Secret != \"\" || bytes.Equal(own, h.channel)",
			},
		},
	},
	{
		name: "membership: a crashed process is removed even if its successor is leaving",
		test: []string{"./test", "TestCrashedIncarnationStaysDeadWhenSuccessorLeaves"},
		edits: []edit{
			{
				"internal/network/membership/replaced.go",
				"o.State == ring.Leaving && ",
				"o.State == ring.Leaving && false && ",
			},
		},
	},
	{
		name: "backup: a snapshot dated in the future is rejected",
		test: []string{"./test/components", "TestRestoreRejectsSnapshotFromFuture"},
		edits: []edit{
			{"internal/engine/backup/restore.go", "ahead > clock.MaxSkew {", "ahead > clock.MaxSkew*1000000 {"},
		},
	},
	{
		name: "backup: versions from the future are rejected",
		test: []string{"./test/components", "TestRestoreRejectsFutureVersions"},
		edits: []edit{
			{
				"internal/engine/backup/restore.go",
				"if r.Local.HLC.ObserveTimestamp(timestamp) {",
				"if timestamp < 1<<63 {",
			},
		},
	},
	{
		name: "backup: entries that have expired since the snapshot are not restored",
		test: []string{"./test/components", "TestRestoreNeverExtendsTTL"},
		edits: []edit{
			{"internal/engine/backup/restore.go", "max(r.startTime.UnixNano(), ", "max("},
		},
	},
	{
		name: "backup: a restored TTL never exceeds the TTL at the time of the snapshot",
		test: []string{"./test/components", "TestRestoreWithLaggingClock"},
		edits: []edit{
			{"internal/engine/backup/restore.go", ", s.Time.UnixNano()))", "))"},
		},
	},
	{
		name: "backup: a restore does not overwrite newer entries",
		test: []string{"./test/components", "TestRestoreKeepsNewerWrites"},
		edits: []edit{
			{
				"internal/engine/repair/snapshot.go",
				"case held.HasEntry && (held.Order.Compare(e.Order) > 0 || held.Order.Load.Compare(e.Order.Load) > 0):",
				"case held.HasEntry && e.Flags == 99:",
			},
			{
				"internal/engine/repair/snapshot.go",
				"s.store.CompareAndApply(ns, key, e, from, &held)",
				"e.Order, from != 99, s.store.Entries.Put(ns.Key(key), store.MetaOf(&e), e.Value)",
			},
		},
	},
	{
		name: "backup: entries below the clear watermark are not restored",
		test: []string{"./test/components", "TestRestoreKeepsNewerWrites"},
		edits: []edit{
			{
				"internal/engine/repair/snapshot.go",
				"s.store.ClearWatermark(ns, f.shard))) <= 0:",
				"s.store.ClearWatermark(ns, f.shard))) < -1:",
			},
		},
	},
	{
		name: "backup: entries below the GC watermark are not restored",
		test: []string{"./test/components", "TestRestoreKeepsNewerWrites"},
		edits: []edit{
			{
				"internal/engine/repair/snapshot.go",
				"case !held.HasEntry && !f.ahead && e.Order.Compare(held.Order) <= 0:",
				"case !held.HasEntry && !f.ahead && e.Flags == 99:",
			},
			{
				"internal/engine/repair/snapshot.go",
				"\tfrom := store.FromPeer\n\tif f.ahead {",
				"\tfrom := store.FromPeer\n\tif true {",
			},
		},
	},
	{
		name: "backup: tombstones are restored",
		test: []string{"./test/components", "TestRestoreOlderSnapshotAfterNewer/0s"},
		edits: []edit{
			{"internal/engine/backup/restore.go", "if tombstones && s.Tombstones == 0 {", "if tombstones {"},
		},
	},
	{
		name: "backup: GC watermarks are restored",
		test: []string{"./test/components", "TestRestoreOlderSnapshotAfterNewer"},
		edits: []edit{
			{
				"internal/engine/repair/snapshot.go",
				"\ts.finishSync(f.shard, []*shardTransfer{&f.shardTransfer})\n",
				"\ts.coverUntracked(f.shard, nil)\n",
			},
		},
	},
	{
		name: "backup: loaded values older than MaxAge are not restored",
		test: []string{"./test/components", "TestRestoreOfLoadedValues"},
		edits: []edit{
			{
				"internal/engine/backup/restore.go",
				"(r.Loaded == snapshot.Fresh && r.startTime.Sub(validAt) > r.MaxAge) {",
				"(r.Loaded == snapshot.Fresh && r.startTime.Sub(validAt) > r.MaxAge*1000) {",
			},
		},
	},
	{
		name: "backup: values are restored even before their cache is created",
		test: []string{"./test/components", "TestRestoreBeforeCacheIsCreated"},
		edits: []edit{
			{
				"internal/engine/repair/snapshot.go",
				"\te.Frequency = min(rec.Frequency, bytestore.MaxFrequency)\n",
				"\te.Frequency = min(rec.Frequency, bytestore.MaxFrequency)\n" +
					"\tif ns.Registration.Load() == nil {\n\t\treturn protocol.RestoredTooLarge, nil\n\t}\n",
			},
		},
	},
	{
		name: "backup: a restored shard triggers anti-entropy",
		test: []string{"./test/components", "TestRestoredEntryIsReplicated"},
		edits: []edit{
			{"internal/engine/repair/snapshot.go", "if f.applied && !own {", "if f.applied && own {"},
		},
	},
	{
		name: "backup: snapshots exclude orphaned shards",
		test: []string{"./test", "TestSnapshotOmitsOrphanedShards"},
		edits: []edit{
			{
				"internal/engine/repair/snapshot.go",
				"\t\tif s.Holds(shard) {\n\t\t\theld",
				"\t\tif s.Holds(shard) || s.orphans[shard].lastHeld != 0 {\n\t\t\theld",
			},
		},
	},
	{
		name: "backup: a restarted node hands off restored shards that it does not own",
		test: []string{"./test", "TestRestartFromSingleSnapshot"},
		edits: []edit{
			{"internal/engine/repair/orphans.go", "\t\ts.antiEntropy.pendingHandoff[shard].Store(true)\n", ""},
		},
	},
	{
		name: "backup: a restarted node keeps its placement token",
		test: []string{"./test", "TestRestartTransfersOnlyChanges"},
		edits: []edit{
			{"wiring.go", "backup.PlacementToken(cfg.SnapshotDir, cfg.secrets())", "backup.PlacementToken(\"\", nil)"},
		},
	},
	{
		name: "backup: an interrupted start writes no snapshot",
		test: []string{"./test", "TestInterruptedStart"},
		edits: []edit{
			{"internal/engine/backup/restart.go", "!r.interrupted && ", ""},
		},
	},
	{
		name: "backup: a joining node writes no snapshot",
		test: []string{"./test", "TestShutdownWhileJoining"},
		edits: []edit{
			{"internal/engine/backup/restart.go", ".State == ring.Active", ".State != ring.Leaving"},
		},
	},
	{
		name: "backup: a cluster member's snapshot becomes outdated even without a local write",
		test: []string{"./test", "TestClusterCrashResurrectsNoKeys"},
		edits: []edit{
			{"internal/engine/backup/restart.go", "len(v.Members) > 1", "len(v.Members) < 0"},
		},
	},
	{
		name: "expiry: a missed renewal leaves a gap in the sequence numbers",
		test: []string{"./test", "TestIdleTTLSurvives"},
		edits: []edit{
			{"internal/engine/repair/renewals.go", "s.store.Vectors.NextSeq(shard)", "0"},
		},
	},
	{
		name: "expiry: repair transfers renewed expiry times",
		test: []string{"./test", "TestIdleTTLSurvives"},
		edits: []edit{
			{"internal/engine/repair/page.go", "requested.writesOnly || e.Idle == 0", "true"},
		},
	},
	{
		name: "network: a frame's length is checked before the frame is read",
		test: []string{"./internal/model/wire", "FrameReader"},
		edits: []edit{
			{
				"internal/model/wire/frame.go",
				"if uint64(n)+lengthSize > uint64(max) {",
				"if uint64(n)+lengthSize > uint64(max)<<16 {",
			},
		},
	},
	{name: "linear: an incarnation is never reused", plan: "linear", seeds: 40, edits: []edit{
		{"internal/state/local/local.go", "= newIncarnation(l.Clock.Now(), o.Seed)", "= ring.Keyspace(o.Name) >> 1"},
	}},
	{
		name: "linear: lease requests do not queue behind values",
		test: []string{"./test", "TestConsensusLeasesSurviveSaturatedLinks"},
		edits: []edit{
			{"internal/network/peer/call.go", "return &r.consensus", "return &r.Calls"},
		},
	},
	{
		name: "linear: a new member exchanges cache lists before it writes",
		test: []string{"./test", "TestAvailableCacheStopsOnMismatch"},
		edits: []edit{
			{"internal/engine/core/write.go", "c.n.Linear.AwaitCacheLists(ctx)", "ctx.Err()"},
		},
	},
}

// rule is the test that detects the mutations of the shard state machine.
var rule = []string{"./internal/engine/shard", "Test(Scripts|Model)$"}

const root = "../../.."

// apply returns the edited contents of the files that m changes, keyed by
// absolute path.
func (m *mutation) apply(t *testing.T) map[string][]byte {
	t.Helper()
	files := make(map[string][]byte)
	for _, e := range m.edits {
		path, err := filepath.Abs(filepath.Join(root, e.file))
		require.NoError(t, err)
		text := files[path]
		if text == nil {
			text, err = os.ReadFile(path)
			require.NoError(t, err)
		}
		require.Equal(
			t,
			1,
			bytes.Count(text, []byte(e.old)),
			"mutation %q: %s must contain this text exactly once:\n%s",
			m.name,
			e.file,
			e.old,
		)
		files[path] = bytes.Replace(text, []byte(e.old), []byte(e.new), 1)
	}
	return files
}

// TestMutationsFitTheProduct checks that the old text of every edit still
// occurs exactly once in its source file.
func TestMutationsFitTheProduct(t *testing.T) {
	for _, m := range table {
		t.Run(m.name, func(t *testing.T) { m.apply(t) })
	}
}

// TestMutationsNameExistingTests checks that the test of each mutation is in the
// package that the mutation names.
func TestMutationsNameExistingTests(t *testing.T) {
	tests := make(map[string][]string) // by package
	for _, m := range table {
		if m.test == nil {
			continue
		}
		pkg := m.test[0]
		if tests[pkg] == nil {
			tests[pkg] = testNames(t, pkg)
		}
		pattern, _, _ := strings.Cut(m.test[1], "/")
		found := slices.ContainsFunc(tests[pkg], regexp.MustCompile(pattern).MatchString)
		assert.True(t, found, "mutation %q: no test in %s matches %s", m.name, pkg, pattern)
	}
}

// testNames returns the names of the tests and fuzz targets of a package.
func testNames(t *testing.T, pkg string) (names []string) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(root, pkg, "*_test.go"))
	require.NoError(t, err)
	declaration := regexp.MustCompile(`\nfunc ((?:Test|Fuzz)\w*)`)
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		for _, match := range declaration.FindAllSubmatch(text, -1) {
			names = append(names, string(match[1]))
		}
	}
	return names
}
