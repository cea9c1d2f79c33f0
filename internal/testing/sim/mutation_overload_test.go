package sim_test

// overloadMutations lists the rules for overloaded members, and for conditional writes
// with Config.MinClusterSize.
var overloadMutations = []mutation{
	sourceRule("overload: a spike moves no shard", "TestSpikeMovesNoShard",
		"internal/network/membership/overload.go", "v.Active()-len(staying) > maxAside(v.Active())", "false"),
	sourceRule("overload: the other members must have room", "TestSteppingAsideEvictsNoWrittenValue",
		"internal/network/membership/overload.go", "if limit != 0 &&", "if limit < 0 &&"),
	sourceRule("overload: the member returns before the others evict", "TestAsideMemberReturnsWhenDataGrows",
		"internal/network/membership/overload.go", "&& ms.isNeededForRoom()", "&& false"),
	sourceRule("overload: a full member drops the shards that it has lost", "TestFullMemberDropsLostShards",
		"internal/engine/repair/orphans.go", "s.store.Headroom() < growth", "growth < 0"),
	sourceRule("overload: the size check accepts the member's old view", "TestMinClusterSizeWithAsideMember",
		"internal/network/membership/minsize.go", "Overload == protocol.NotOverloaded", "Overload < 99"),
	sourceRule("overload: the last member takes back its shards", "TestLastOwnerRecallsMemberOfPair",
		"internal/network/membership/overload.go", "min(maxAside(active), active-owners)", "99"),
	sourceRule("overload: a pair keeps two copies of written values", "TestPairKeepsTwoCopies",
		"internal/network/membership/overload.go", "return min(copies, 2)", "return 1"),
	sourceRule("overload: a written value recalls the member", "TestFirstWrittenValueRecalls",
		"internal/network/membership/overload.go", "active-owners)", "active-1)"),
	sourceRule("overload: DeleteTag skips the member", "TestOverloadedMemberDoesNotDelayOthers",
		"internal/engine/replication/tags.go", " || wr.mayMissRounds(m)", ""),
	sourceRule("overload: the leadership moves", "TestOverloadedMemberDoesNotDelayOthers",
		"internal/engine/group/leader.go", "!v.GivesUpShards(g.Incarnation)", "true"),
	sourceRule("overload: read repair waits for the only copy", "TestReadWaitsForOverloadedSource",
		"internal/engine/repair/readrepair.go", "s.machine.InFullSync(shard) ||", ""),
	sourceRule("pressure: a new owner waits for a silent source", "TestNewOwnerWaitsForStarvedSource",
		"internal/engine/repair/readrepair.go", "s.machine.InFullSync(shard) ||", ""),
	sourceRule("pressure: read repair skips a starved member", "TestStarvedMemberDelaysOnlyItsOwnKeys",
		"internal/engine/repair/readrepair.go", " || s.isStarved(m)", ""),
	sourceRule("pressure: a miss needs no starved member", "TestStarvedMemberDelaysOnlyItsOwnKeys",
		"internal/engine/read/serve.go", " && !rd.shards.AwaitsOnlyStarvedMembers(shard)", ""),
	sourceRule("pressure: lag alone is not starvation", "TestLaggingMemberIsAskedAfterPartition",
		"internal/engine/repair/starved.go", "return hasJustPaused &&", "return hasJustPaused ||"),
	sourceRule("pressure: a write waits for an unaware previous owner", "TestStalledPreviousOwnerIsNotStale",
		"internal/state/cluster/retire.go", "Unaware: true", "Unaware: false"),
	{
		name:  "pressure: a previous owner may miss several views",
		test:  []string{"./internal/state/cluster", "TestPreviousOwnerIsUnawareUntilItAdopts"},
		edits: []edit{{"internal/state/cluster/retire.go", "if !before.adoption.seen[old].Load() {", "if false {"}},
	},
	promiseRule("pressure: a previous owner stores no new key", "5/deploy",
		"internal/engine/replication/replica.go", "if wr.isExtraCopy(it) {", "if false {"),
	promiseRule("pressure: a transfer waits for the room of orphans", "5/deploy",
		"internal/engine/repair/transfer.go", "s.awaitRoom(ctx)", ""),
	promiseRule("pressure: a transfer holds back no direct query", "3/kill",
		"internal/network/peer/large.go", " && r.bulkReads.Load() > 0", ""),
	sourceRule("overload: the member hands off first", "TestOverloadedMemberServesUntilHandoffEnds",
		"internal/network/membership/role.go", "ms.setRoleLocked(handingOff)", "ms.setRoleLocked(aside)"),
	sourceRule("overload: copies from other replicas count as progress", "TestOverloadedMemberServesUntilHandoffEnds",
		"internal/engine/repair/handoff.go", "progress.Add(1)", ""),
	sourceRule("overload: a stalled handoff is abandoned", "TestStalledHandoffIsAbandoned",
		"internal/network/membership/role.go", "\t\t\treturn abandoning", "\t\t\treturn aside"),
	{name: "overload: a member that has rejoined is a source", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", " && m.alive[id].rejoinedAt <= s.since", ""},
	}},
	{name: "overload: the member's pauses restart no sync", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "o.HandingOff && known.rejoins > 0", "false"},
	}},
	sourceRule("starved: the member keeps its silent peers", "TestStarvedMemberReadsAreRightOrFail",
		"internal/network/gossip/grace.go", "return !g.cfg.IsSteady() &&", "return false &&"),
	sourceRule("starved: the member gives up no read repair", "TestStarvedMemberAwaitsSourceAfterPartition",
		"internal/engine/repair/readrepair.go", " || !s.local.IsSteady()", ""),
	sourceRule("starved: late ticks count towards a suspicion", "TestOverloadedSurvivorsRemoveVanishedMember",
		"internal/network/gossip/sweep.go", "g.waitIfPaused()\n",
		"if g.waitIfPaused() {\ng.table.resetPings()\ncontinue\n}\n"),
	sourceRule("starved: a peer's verdict ends the grace period", "TestOverloadedSurvivorsRemoveVanishedMember",
		"internal/network/gossip/grace.go", "if g.table.isDeclaredByPeer(name) &&", "if false &&"),
	sourceRule("overload: nobody waits for the member's claim", "TestNobodyWaitsForAsideMember",
		"internal/engine/load/overlap.go", "case w.isHeldAsideLocked(f):", "case false:"),
	sourceRule("overload: the member keeps no turn", "TestNobodyWaitsForAsideMember",
		"internal/engine/core/update.go", "c.n.Local.View.Load().IsAside(c.n.Local.Incarnation)", "false"),
	sourceRule("return: the member joins again", "TestCrashDuringReturn",
		"internal/network/membership/role.go", "ms.setRoleLocked(returning)", "ms.setRoleLocked(owner)"),
	{name: "overload: a source that hands off is still awaited", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "!m.isHandingOff(id) || s.find(id) != nil", "true"},
	}},
	{name: "return: one crash loses nothing", plan: "state-crash", seeds: 100, edits: []edit{
		{"internal/network/membership/role.go", "ms.setRoleLocked(returning)", "ms.setRoleLocked(owner)"},
	}},
	sourceRule("return: the member stays ready", "TestCrashDuringReturn",
		"internal/network/membership/ready.go", "self.Aside || self.Returning", "self.Aside"),
	sourceRule("short: a write waits out the lease", "TestAsideMemberHoldsShortLeases",
		"internal/engine/coherence/invalidate.go", "ctx, b.LeaseEnd,", "ctx, 0,"),
	sourceRule("short: rule 7 covers the member", "TestAsideMemberHoldsShortLeases",
		"internal/state/lease/agreement.go", "m.Incarnation != a.self {",
		"m.Incarnation != a.self && !m.Aside {"),
	sourceRule("short: DeleteTag invalidates the copies", "TestAsideMemberHoldsShortLeases",
		"internal/engine/coherence/coherence.go", "l.directory.AddTags(ns.Name, key, e.Tags())", ""),
	sourceRule("short: DeleteTag waits in place of a crashed grantor", "TestAsideMemberHoldsShortLeases",
		"internal/engine/coherence/barrier.go", "if grantorExited &&", "if false &&"),
	{name: "short: no renewal outlasts the wait", test: leaseScripts, edits: []edit{
		{"internal/state/lease/batch.go", "b.grantLimit = now + ShortDuration", ""},
	}},
	{name: "short: a full lease is waited out", test: leaseScripts, edits: []edit{
		{"internal/state/lease/directory.go", "max(b.LeaseEnd, h.leaseEnd)", "max(b.LeaseEnd, 0)"},
	}},
	{name: "short: a slow holder starts an epoch", test: leaseScripts, edits: []edit{
		{"internal/state/lease/slow.go", "d.epoch++", ""},
	}},
	{name: "short: a summary extends no short lease", test: leaseScripts, edits: []edit{
		{"internal/state/lease/holder.go", "s.epoch != 0 && ", ""},
	}},
	{name: "short: stepping aside ends the subscriptions", test: leaseScripts, edits: []edit{
		{"internal/state/lease/lease.go", "|| asideChanged ||", "|| (asideChanged && false) ||"},
	}},
	{name: "short: the digest covers the member", test: []string{"./internal/state/lease", "TestDigest"}, edits: []edit{
		{"internal/state/cluster/view.go", "v.Digest ^= ring.Mix(^m.Incarnation)", ""},
	}},
	{
		name: "minority: a primary confirms the size before it commits",
		test: []string{"./test", "TestCountNeverFallsWithMinClusterSize", "-test.count=3"},
		edits: []edit{
			{"internal/engine/replication/conditional.go", "wr.minSize.ConfirmSize(ctx)", "ctx.Err()"},
			{"internal/engine/replication/conditional.go", "if wr.mayBeInMinority(b)", "if false"},
		},
	},
}

// promiseRule is like sourceRule, for a cell in the sample of TestPromises.
func promiseRule(name, cell, file, old, replacement string) mutation {
	test := []string{"./test/promises", "TestPromises/" + cell}
	return mutation{name: name, test: test, edits: []edit{{file, old, replacement}}}
}
