package sim_test

// unitRule returns a mutation with one edit that a test of the package pkg must detect.
func unitRule(name, pkg, test, file, old, replacement string) mutation {
	return mutation{name: name, test: []string{pkg, test}, edits: []edit{{file, old, replacement}}}
}

const (
	repairPackage = "./internal/engine/repair"
	readPackage   = "./internal/engine/read"
	loadPackage   = "./internal/engine/load"
)

// behindMutations lists the rules for members that have missed writes or have not finished
// joining, and for changes that take two steps.
var behindMutations = []mutation{
	unitRule("steps: a lost shard is not synced", repairPackage, "TestLostShardIsNotServed",
		"internal/engine/repair/shards.go", "Phase(shardNum) == shard.Synced", "Phase(shardNum) != shard.Syncing"),
	unitRule("steps: a read repair waits for the view", repairPackage, "TestLostShardIsNotServed",
		"internal/engine/repair/readrepair.go", "\t\t\ts.awaitLoss(ctx, shard)\n", ""),
	unitRule("steps: a miss is rechecked on the fast path", readPackage, "TestFastMissOfLostShard",
		"internal/engine/read/serve.go", "case !found && !rd.shards.Synced(shard):", "case false:"),
	unitRule("steps: a miss is rechecked for a peer", readPackage, "TestMissOfLostShard",
		"internal/engine/read/serve.go", ".incomplete || !rd.shards.Holds(shard)", ".incomplete"),
	unitRule("steps: a miss is rechecked for a local read", readPackage, "TestLocalMissOfLostShard",
		"internal/engine/read/steps.go", "else if !f.shards.Holds(", "else if false && !f.shards.Holds("),
	unitRule("steps: a load uses no entry of a lost shard", repairPackage, "TestLoadDoesNotUseEntryOfLostShard",
		"internal/engine/repair/readrepair.go", "(shard) && s.Holds(shard))", "(shard))"),
	unitRule("steps: the sources come from the applied view", repairPackage, "TestReadRepairAsksSource",
		"internal/engine/repair/transfer.go", "cmp.Or(s.view, s.local", "cmp.Or(s.local"),
	unitRule("steps: a Clear holds up the end of a sync", repairPackage, "TestSyncDoesNotEndDuringClear",
		"internal/engine/repair/readrepair.go",
		"if s.Syncing(shard) {\n\t\ts.mu.Lock()", "if false {\n\t\ts.mu.Lock()"),
	unitRule("steps: a tag merge waits for the removal", repairPackage, "TestTagMergeWaits",
		"internal/engine/repair/tags.go",
		"entries.\n\ts.tags.applying.Lock()\n\tdefer s.tags.applying.Unlock()", "entries."),
	unitRule("steps: near copies go before the view is published", ".", "TestNearCopyOfLostShard",
		"ring.go", "n.store.DropNearShards(&lost)", "_ = lost"),
	unitRule("steps: every near hit checks for a pause", ".", "TestNearHitsDetectPause",
		"internal/engine/read/hits.go", "now := pauses.Instant() //",
		"var now clock.Instant\nif isSampled {\nnow = pauses.Instant()\n} //"),
	unitRule("steps: a request checks the store before it joins", loadPackage, "TestRequestJoinsNoLoad",
		"internal/engine/load/wait.go", "f != nil && l.predatesWriteLocked(f)", "f != nil && false"),
	sourceRule("steps: a state is gossiped after the view", "TestStateIsGossipedOnlyAfterOwnView",
		"internal/network/membership/state.go",
		"describe(ms.driver.gossiped.Load())", "describe(ms.local.State.Load())"),
	sourceRule("behind: a temporary owner waits for all owners", "TestTemporaryOwnerKeepsCopy",
		"internal/engine/repair/antientropy.go", "if c.done[item.Shard] == changes {",
		"if c.acked[k.To.Incarnation][item.Shard] == changes {"),
	unitRule("behind: a confirmation counts only in its view", repairPackage, "TestPendingHandoff",
		"internal/engine/repair/antientropy.go", "if s.isAheadOfLocked(c.view) {", "if false {"),
	unitRule("behind: a full temporary owner waits for one owner", repairPackage, "TestPendingHandoff",
		"internal/engine/repair/antientropy.go", "l.isRedundant = true", ""),
	unitRule("behind: a full temporary owner keeps the only copy", repairPackage, "TestPendingHandoff",
		"internal/engine/repair/shards.go", " && !s.antiEntropy.pendingHandoff[shard].Load(),", ","),
	sourceRule("behind: a displaced pending owner keeps its copy", "TestDeployWithOwnerThatNeverCatchesUp",
		"internal/engine/repair/shards.go", "isDisplaced := !is &&", "isDisplaced := false &&"),
	sourceRule("behind: a read repair replaces a source that is gone", "TestDeployWithOwnerThatNeverCatchesUp",
		"internal/engine/repair/readrepair.go", "responded: true, isGone: true", "responded: true"),
	sourceRule("behind: a starved member with an old view syncs", "TestSyncsOfOutdatedMember",
		"internal/network/membership/digest.go", "isOwner && !ms.local.IsSteady()", "isOwner && false"),
	sourceRule("behind: a steady member with an old view does not sync", "TestSyncsOfOutdatedMember",
		"internal/network/membership/digest.go", " && !ms.local.IsSteady()", ""),
	sourceRule("behind: a member that was aside is a source", "TestPausedMemberAsksMemberThatWasAside",
		"internal/engine/shard/machine.go", "else if s.afterPause &&", "else if false &&"),
	{name: "behind: a replica replaces the member that is aside", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", " && !s.hasHeardFromReplica()", ""},
	}},
	sourceRule("behind: a read joins no earlier local load", "TestReadJoinsNoLocalLoad",
		"internal/engine/load/load.go", "return isAnswer &&", "return false && isAnswer &&"),
	unitRule("losses: a paused member counts no missed departure", "./test/components", "TestAlarmForLostShards",
		"internal/engine/inspect/journal.go", "if d > s.Local.Timeouts.Failure {", "if false {"),
	unitRule("losses: the smaller side forgets its losses", "./test/components", "TestAlarmForLostShards",
		"internal/engine/inspect/journal.go", "s.losses.forget()", ""),
	unitRule("losses: the target of a handoff has a copy", "./internal/engine/inspect", "TestLossTracker",
		"internal/engine/inspect/losses.go", "return incarnations(before.PendingOwners(shard))", "return nil"),
	unitRule("losses: a handoff may have ended before a join", "./internal/engine/inspect", "TestLossTracker",
		"internal/engine/inspect/losses.go", "case missed != nil:", "case missed != nil && false:"),
	unitRule("losses: a joining member counts its shards", "./test/components", "TestAlarmForCrashDuringJoin",
		"internal/engine/inspect/losses.go", "after.IsWriteReplica(self, shard) &&", "after.Owns(self, shard) &&"),
	unitRule("losses: the primary counts after two crashes", "./internal/engine/inspect", "TestLostShardIsCountedOnce",
		"internal/engine/inspect/losses.go", "(isMember || len(owners) > 1)", "isMember"),
	sourceRule("sides: a client asks the members that it has lost", "TestClientLeavesIsolatedSeed",
		"internal/network/membership/discovery.go", "d.ms.askLostMember()", ""),
	unitRule("pacing: jitter does not stall a transfer", "./internal/network/mux", "TestWindowFloor",
		"internal/network/mux/window.go", "max(w.size-p.size/2, floor)", "w.size - p.size/2"),
	sourceRule("states: a joining member leaves without shards", "TestMemberThatLeavesWhileJoining",
		"internal/state/lifecycle/lifecycle.go", "meta.Unplaced = s == LeavingWithoutShards ||", "meta.Unplaced ="),
	sourceRule("states: a member without shards hands over its writes", "TestMemberWithoutShardsHandsOver",
		"internal/engine/repair/handoff.go", "err = s.awaitOrphanHandoffs(ctx)", ""),
}
