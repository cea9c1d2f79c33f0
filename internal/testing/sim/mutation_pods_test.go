package sim_test

var podMutations = []mutation{
	sourceRule("pods: an unlisted address is not joined", "TestReusedAddress",
		"internal/network/membership/discovery.go", "!d.lists(ctx, addr)", "false"),
	sourceRule("pods: exited members do not count", "TestMinorityGivesNoWrongAnswer",
		"internal/network/membership/minsize.go", "!ms.peers.Find(id).HasExited()", "true"),
	{
		name:  "pods: the remaining members must respond",
		test:  []string{"./test", "TestMinorityCountsOnlyResponsiveMembers"},
		edits: []edit{{"internal/network/membership/minsize.go", "if <-responded {", "if true {"}},
	},
	sourceRule("pods: a minority reports no miss", "TestMinClusterSize",
		"internal/engine/core/read.go", "r.Err = c.confirmMiss(ctx, start)", "r.Err = nil"),
	sourceRule("memory: the bookkeeping of busy caches is bounded", "TestBusyCachesStayWithinMaxBytes",
		"internal/state/store/memory.go", "overheadFull.Store(overheadFull)", "overheadFull.Store(false)"),
	sourceRule("pods: a client stops polling a member that has left", "TestClientFollowsFastDeploy",
		"internal/network/membership/viewpoll.go", "polled != nil && !polled.has", "false && !polled.has"),
	sourceRule("pods: a client ignores a seed that has left", "TestClientIgnoresSeedThatHasLeft",
		"internal/network/membership/viewpoll.go", "return list.outnumbers(old) ||", "return true ||"),
	sourceRule("pods: a seed that has left is better than none", "TestClientUsesSeedThatHasLeft",
		"internal/network/membership/viewpoll.go", "(!ms.anyResponds(", "(false && !ms.anyResponds("),
	sourceRule("pods: replicas count the use of a counter", "TestOneOffKeys",
		"internal/engine/replication/prepare.go", "wr.recordUse(ns, key)", ""),
	sourceRule("sum: waiting increments share a write", "TestSharedCounter",
		"internal/engine/replication/batch.go", "b != nil && b.add(w)", "b != nil && false"),
	sourceRule("sum: a running batch accepts no increment", "TestSharedCounter",
		"internal/engine/replication/batch.go", "b.sealed || ", ""),
	sourceRule("sum: an increment that has left does not count", "TestSummedIncrementDeadline",
		"internal/engine/replication/batch.go", "return other == w", "return false"),
	sourceRule("sum: an intermediate count has its own version", "TestSummedIncrements",
		"internal/engine/replication/conditional.go", "ver.Before(protocol.MaxCombined)", "ver"),
	{
		name:  "sum: replicas record every increment",
		test:  []string{"./internal/engine/replication", "TestSummedIncrementIsNotRepeated"},
		edits: []edit{{"internal/engine/replication/operation.go", "range it.summed", "range it.summed[:0]"}},
	},
	{
		name:  "sum: an abandoned increment does not count",
		test:  []string{"./internal/engine/replication", "TestSummedIncrementIsNotRepeated"},
		edits: []edit{{"internal/engine/replication/batch.go", "if w.isUnwanted(now)", "if now == 0"}},
	},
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
			"ms.ConfirmSize(ctx); err != nil", "ms.ConfirmSize(ctx); false",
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
	sourceRule("sides: a client changes to the larger side", "TestClientStaysWithMajority",
		"internal/network/membership/viewpoll.go",
		"return list.outnumbers(old) ||", "return false ||"),
	sourceRule("sides: a client stays in its half", "TestClientStaysInItsHalf",
		"internal/network/membership/viewpoll.go",
		"> len(others)", ">= len(others)"),
	sourceRule("sides: overlapping lists are not compared", "TestClientIgnoresOverlappingList",
		"internal/network/membership/viewpoll.go",
		"return !overlaps &&", "return (!overlaps || true) &&"),
	sourceRule("sides: the known members must respond", "TestClientUsesMinorityIf",
		"internal/network/membership/viewpoll.go",
		" && ms.responds(ctx, m.Member, false)", ""),
	sourceRule("sides: a late poll response is ignored", "TestClientIgnoresLatePoll",
		"internal/network/membership/viewpoll.go",
		"bool { return false })", "bool { return true })"),
	{
		name: "losses: an owner that returns has its copy",
		test: []string{"./test/components", "TestAlarmForLostShards"},
		edits: []edit{{
			"internal/engine/inspect/losses.go",
			"return slices.ContainsFunc(l.owners, isMember)", "return false",
		}},
	},
	{
		name: "losses: only one member counts a shard",
		test: []string{"./test/components", "TestAlarmForLostShards"},
		edits: []edit{{
			"internal/engine/inspect/losses.go",
			"lossReporter(before, after, shard) == self", "true",
		}},
	},
	{
		name: "losses: an unsynced owner has no copy",
		test: []string{"./test/components", "TestAlarmForLostShards"},
		edits: []edit{{
			"internal/engine/inspect/losses.go",
			"return !lacking.Has(shard) }", "return true }",
		}},
	},
	{
		name: "losses: a pause does not undo a transfer",
		test: []string{"./test/components", "TestAlarmForLostShards"},
		edits: []edit{{
			"internal/engine/inspect/losses.go",
			"clear(t.sources)", "",
		}},
	},
	{
		name: "losses: the alarm ends",
		test: []string{"./report", "TestDiagnoseLostShards"},
		edits: []edit{{
			"report/diagnose.go",
			" && dg.cluster.Time.Sub(e.Time) <= lossWindow", "",
		}},
	},
	{
		name: "memory: the ages of evicted entries are accounted",
		test: []string{"./internal/state/store", "TestEvictionAges"},
		edits: []edit{{
			"internal/state/store/store.go",
			"s.Namespaces.reportEvictions()", "",
		}},
	},
}
