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
		"internal/engine/repair/readrepair.go", "s.sources(shard), s.isAside)", "s.sources(shard)[:0], s.isAside)"),
	{
		name: "overload: the member remains a source",
		// One run detects the mutation in about 70% of the cases.
		test:  []string{"./test", "TestOwnerDiesWhileOtherStepsAside", "-test.count=8"},
		edits: []edit{{"internal/engine/shard/machine.go", "s.candidates = aside", "s.candidates = aside[:0]"}},
	},
	sourceRule("overload: nobody waits for the member's claim", "TestNobodyWaitsForAsideMember",
		"internal/engine/load/overlap.go", "case w.isHeldAsideLocked(f):", "case false:"),
	sourceRule("overload: the member keeps no turn", "TestNobodyWaitsForAsideMember",
		"core_update.go", "c.n.local.Aside.Load()", "false"),
	{
		name: "minority: a primary confirms the size before it commits",
		test: []string{"./test", "TestCountNeverFallsWithMinClusterSize", "-test.count=3"},
		edits: []edit{
			{"internal/engine/replication/conditional.go", "wr.minSize.ConfirmSize(ctx)", "ctx.Err()"},
			{"internal/engine/replication/conditional.go", "if wr.mayBeInMinority(b)", "if false"},
		},
	},
}
