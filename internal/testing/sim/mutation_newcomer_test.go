package sim_test

var newcomerMutations = []mutation{
	{
		name: "newcomer: a list requires the same view",
		test: []string{"./internal/engine/repair", "TestTrustedShards"},
		edits: []edit{
			{"internal/engine/repair/orphans.go", "v.Digest != req.Fields.Digest || ", ""},
		},
	},
	{
		name: "newcomer: recently lost shards are listed",
		test: []string{"./internal/engine/repair", "TestTrustedShards"},
		edits: []edit{
			{"internal/engine/repair/orphans.go", "!s.outdatedLocked(shard, l)) {",
				"false && !s.outdatedLocked(shard, l)) {"},
		},
	},
	{
		name: "newcomer: listed shards keep receiving writes",
		test: []string{"./internal/state/cluster", "TestNewcomerReceivesTrustedShards"},
		edits: []edit{
			{"internal/state/cluster/owners.go", " || trusted.Has(shard)", ""},
		},
	},
	{
		name: "newcomer: all writes are sent until the list arrives",
		test: []string{"./internal/state/cluster", "TestNewcomerReceivesTrustedShards"},
		edits: []edit{
			{"internal/state/cluster/owners.go", "trusted == nil ||", "trusted != nil &&"},
		},
	},
	{
		name: "newcomer: other writes stop after the list",
		test: []string{"./test", "TestNewcomerReceivesItsShareOfWrites"},
		edits: []edit{
			{"node.go", "n.local.Go(n.replicator.AskNewcomers)", ""},
		},
	},
	{
		name: "newcomer: writes are forwarded to unlisted newcomers",
		test: []string{"./internal/state/cluster", "TestNewMembersReceiveAllWrites"},
		edits: []edit{
			{"internal/state/cluster/owners.go", "slices.Contains(members, n.Incarnation)", "true"},
		},
	},
	{
		name: "newcomer: writes are forwarded to listed previous owners",
		test: []string{"./internal/state/cluster", "TestNewMembersReceiveAllWrites"},
		edits: []edit{
			{"internal/state/cluster/owners.go", "!ring.Contains(owners, n.Incarnation)", "true"},
		},
	},
	{
		name:  "newcomer: a read repair takes no deleted entry from a snapshot",
		test:  []string{"./test", "TestReadRepairTakesNoDeletedEntry"},
		edits: []edit{{"internal/engine/repair/readrepair.go", "case isCovered(c.offered, watermark):", "case false:"}},
	},
}
