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
		"internal/engine/repair/orphans.go", "s.store.Headroom() < 1", "false"),
	sourceRule("overload: the size check accepts the member's old view", "TestMinClusterSizeWithAsideMember",
		"internal/network/membership/minsize.go", "Overload == protocol.NotOverloaded", "Overload < 99"),
	sourceRule("overload: the last member takes back its shards", "TestAsideMemberIsRecalled",
		"internal/network/membership/overload.go", "olderAside >= maxAside(active)", "false"),
	sourceRule("overload: DeleteTag skips the member", "TestOverloadedMemberDoesNotDelayOthers",
		"internal/engine/replication/tags.go", " || wr.mayMissRounds(m)", ""),
	sourceRule("overload: the leadership moves", "TestOverloadedMemberDoesNotDelayOthers",
		"internal/engine/group/leader.go", "!v.IsAside(g.Incarnation)", "true"),
	sourceRule("overload: read repair waits for the only copy", "TestTwoOwnersStepAside",
		"internal/engine/repair/readrepair.go", " || s.mayDependOnAside(shard)", ""),
	{
		name: "overload: the member remains a source",
		// One run detects the mutation in about 70% of the cases.
		test:  []string{"./test", "TestOwnerDiesWhileOtherStepsAside", "-test.count=8"},
		edits: []edit{{"internal/engine/shard/machine.go", "s.candidates = excluded", "s.candidates = excluded[:0]"}},
	},
	sourceRule("overload: nobody waits for the member's claim", "TestNobodyWaitsForAsideMember",
		"internal/engine/load/overlap.go", "case w.isHeldAsideLocked(f):", "case false:"),
	sourceRule("overload: the member keeps no turn", "TestNobodyWaitsForAsideMember",
		"internal/engine/core/update.go", "c.n.Local.Aside.Load()", "false"),
	sourceRule("return: the member joins again", "TestCrashDuringReturn",
		"internal/network/membership/return.go", "case r.wasExcluded:", "case false:"),
	{name: "overload: a source that steps aside is still awaited", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "!m.isAside(id) || s.find(id) != nil", "true"},
	}},
	sourceRule("return: a read does not use old entries", "TestExcludedSuccessorReadsNoOldEntry",
		"internal/engine/read/fetch.go", "k.view.ExpectsReturn(shard)", "false"),
	{name: "return: one crash loses nothing", plan: "state-crash", seeds: 100, edits: []edit{
		{"internal/network/membership/return.go", "case r.wasExcluded:", "case false:"},
	}},
	sourceRule("return: the member stays ready", "TestCrashDuringReturn",
		"internal/network/membership/ready.go", "self.Aside || self.Returning", "self.Aside"),
	sourceRule("return: the member keeps its old entries", "TestReturningMemberKeepsOnlyCopy",
		"internal/engine/repair/retained.go", "len(l.successors) == 0 ||", "true ||"),
	sourceRule("return: old entries need a successor", "TestReturningMemberOutlivesAllOwners",
		"internal/engine/repair/retained.go", "< r.regainedAt", "== 0"),
	sourceRule("return: new entries need no successor", "TestReturningMemberOutlivesAllOwners",
		"internal/engine/repair/retained.go", "< r.regainedAt", "> 0"),
	{
		name: "excluded: the member replaces an unreachable source",
		// One run detects the mutation in about 80% of the cases.
		test:  []string{"./test", "TestExcludedMemberHasOnlyCopy", "-test.count=6"},
		edits: []edit{{"internal/engine/repair/excluded.go", "len(standby) > 0 &&", "false &&"}},
	},
	sourceRule("excluded: a successor passes on read repairs", "TestExcludedMemberHasOnlyCopy",
		"internal/engine/repair/excluded.go", "len(sources) == 0", "true"),
	{
		name:  "excluded: a new replica waits for the successor",
		test:  []string{"./internal/engine/shard", "TestScripts"},
		edits: []edit{{"internal/engine/shard/machine.go", "ahead := s.fullSync &&", "ahead := false &&"}},
	},
	{
		name:  "excluded: the last successor may be excluded",
		test:  []string{"./internal/engine/repair", "TestRetainedShardSyncs"},
		edits: []edit{{"internal/engine/repair/orphans.go", "m.IsExcluded() {", "m.IsExcluded() && false {"}},
	},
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
	sourceRule("return: only successors copy old entries", "TestReturningMemberHidesOldEntries",
		"internal/engine/repair/retained.go", "\tif s.Synced(shard) {", "\tif true {"),
	{
		name: "minority: a primary confirms the size before it commits",
		test: []string{"./test", "TestCountNeverFallsWithMinClusterSize", "-test.count=3"},
		edits: []edit{
			{"internal/engine/replication/conditional.go", "wr.minSize.ConfirmSize(ctx)", "ctx.Err()"},
			{"internal/engine/replication/conditional.go", "if wr.mayBeInMinority(b)", "if false"},
		},
	},
}
