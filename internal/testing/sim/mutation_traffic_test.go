package sim_test

var trafficMutations = []mutation{
	{
		name: "traffic: an absence is verified after the holder is registered",
		test: []string{"./test/components", "TestAbsenceIsVerified"},
		edits: []edit{{
			"internal/engine/coherence/coherence.go",
			"l.store.IsMissing(ns, key)", "true",
		}},
	},
	{
		name: "traffic: an absence does not stop a load",
		test: []string{"./test/components", "TestLoadEndsAbsence"},
		edits: []edit{{
			"internal/engine/read/hits.go",
			"if mayLoad ||", "if false ||",
		}},
	},
	{
		name: "traffic: a load waits for the holders of the absence",
		test: []string{"./test/components", "TestLoadEndsAbsence"},
		edits: []edit{{
			"internal/state/lease/directory.go",
			"return !b.missing", "return true",
		}},
	},
	{
		name: "traffic: a restore waits for invalidations",
		test: []string{"./test/components", "TestRestoreEndsAbsence"},
		edits: []edit{{
			"peers.go",
			"n.nearLeases.Flush(ctx)", "ctx.Err()",
		}},
	},
	{
		name: "traffic: a write that is not stored invalidates",
		test: []string{"./test/components", "TestWriteThatIsNotStoredEndsAbsence"},
		edits: []edit{{
			"internal/state/store/store.go",
			"in flight.\n\ts.invalidate(ns, key)", "in flight.",
		}},
	},
	{
		name: "traffic: a scan of absent keys gets few leases",
		test: []string{"./test/components", "TestScanOfAbsentKeys"},
		edits: []edit{{
			"internal/engine/read/lease.go",
			"!reg.Near.WantsAbsence(key, position)", "false",
		}},
	},
	{
		name: "traffic: a waiter gets an earlier result only through a hit",
		test: []string{"./test/components", "TestSharedMissIsNotStale"},
		edits: []edit{{
			"internal/engine/read/coalesce.go",
			"Result{LookAgain: true}", "*r",
		}},
	},
	{
		name: "traffic: a stalling holder is slow",
		test: []string{"./test/components", "TestOnlyStallingHolderIsSlow"},
		edits: []edit{{
			"internal/state/lease/slow.go",
			"d.markSlowLocked(member, slowAfterStalls)", "",
		}},
	},
	{
		name: "traffic: a distant holder is not slow",
		test: []string{"./test/components", "TestOnlyStallingHolderIsSlow"},
		edits: []edit{{
			"internal/state/lease/stalls.go",
			"delay <= stallFactor*roundTrip", "false",
		}},
	},
	{name: "traffic: a write invalidates an absence", plan: "lease-absent", seeds: 20, edits: []edit{{
		"internal/engine/coherence/coherence.go",
		"GrantMissing(member, ns.Name, key,", `GrantMissing(member, ns.Name, "",`,
	}}},
	{name: "traffic: a slow holder is still invalidated", plan: "lease-throttle", seeds: 60, edits: []edit{{
		"internal/state/lease/slow.go", "d.markSlowLocked(member, slowAfterStalls)",
		"d.markSlowLocked(member, slowAfterStalls)\nif h := d.holders[member]; h != nil {\nd.removeLocked(h, Gone)\n}",
	}}},
}
