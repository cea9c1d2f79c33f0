package sim_test

var podMutations = []mutation{
	{
		name: "pods: a member that cannot be dialed dials back",
		test: []string{"./test", "TestMemberCannotBeDialed"},
		edits: []edit{{
			"internal/network/peer/reverse.go",
			"control == nil {", "control == nil || true {",
		}},
	},
	{
		name: "pods: a rejected node is not ready",
		test: []string{"./test", "TestRejectedNodeIsNotReady"},
		edits: []edit{{
			"internal/network/membership/seedwait.go",
			" || errors.Is(reason, errRejected)", "",
		}},
	},
	{
		name: "pods: the cluster size is checked again before a write is acknowledged",
		test: []string{"./test", "TestMinClusterSize"},
		edits: []edit{{
			"internal/network/membership/census.go",
			"ms.CheckSize(); err != nil", "ms.CheckSize(); false",
		}},
	},
	{
		name: "pods: an expiry leaves enough voters",
		test: []string{"./internal/engine/group", "TestExpiryKeepsEnoughVoters"},
		edits: []edit{{
			"internal/engine/group/voters.go",
			"max(minVoters, g.MinMembers)", "0",
		}},
	},
	{
		name: "pods: a paused leader starts counting again",
		test: []string{"./internal/engine/group", "TestExpiryStartsAgain"},
		edits: []edit{{
			"internal/engine/group/tracker.go",
			"l.resumedAt = now", "",
		}},
	},
}
