package sim_test

var backgroundMutations = []mutation{
	{
		name:  "vectors: a write makes its origin the most recent",
		test:  []string{"./internal/state/store", "TestRepairsConverge"},
		edits: []edit{{"internal/state/store/vectors.go", "entry = v.origins[i]", "return &v.origins[i]"}},
	},
	{
		name:  "vectors: a full vector may lack old origins",
		test:  []string{"./internal/state/store", "TestFullVectors"},
		edits: []edit{{"internal/model/version/vector.go", "len(mine) == MaxOrigins &&", "false &&"}},
	},
	{
		name:  "vectors: a merge does not hide unshared writes",
		test:  []string{"./internal/state/store", "TestRepairsConverge"},
		edits: []edit{{"internal/state/store/vectors.go", "vs.NextSeq(shard)", ""}},
	},
	sourceRule("background: an undelivered write is compared", "TestSkippedComparisons/unsent",
		"internal/engine/repair/antientropy.go", " && c.shards.store.Vectors.IsDelivered(s.Shard, to, s.lastSeq)", ""),
	{
		name:  "background: a view change ends the skipping",
		test:  []string{"./internal/engine/repair", "TestViewChangeMakesSkippedComparisons"},
		edits: []edit{{"internal/engine/repair/antientropy.go", "newView || touches", "touches"}},
	},
	sourceRule("background: skipped comparisons are swept", "TestSkippedComparisons/sweep",
		"internal/engine/repair/antientropy.go", " || m.Incarnation == swept", ""),
	sourceRule("background: a forwarded entry is compared", "TestSkippedComparisons/forwarded",
		"internal/engine/replication/replica.go", "wr.store.Vectors.Touch(it.shard()) // Only", "//"),
	sourceRule("background: an entry from another view is compared", "TestSkippedComparisons/^view",
		"internal/engine/replication/replica.go", "wr.store.Vectors.Touch(it.shard()) // The", "//"),
	sourceRule("background: a renewal from another view is compared", "TestSkippedComparisons/renewal-view",
		"internal/engine/repair/renewals.go", "s.store.Vectors.Touch(batch.Shard)", ""),
	sourceRule("background: an unapplied fill is repaired", "TestSkippedComparisons/unapplied-fill",
		"internal/engine/replication/replica.go", "wr.shards.RepairFrom(from.Incarnation, it.shard())", ""),
	sourceRule("background: an unapplied renewal is repaired", "TestSkippedComparisons/unapplied-renewal",
		"internal/engine/repair/renewals.go", "s.RepairFrom(from.Incarnation, batch.Shard)", ""),
	sourceRule("background: an evicting owner fetches reports", "TestFloodedOwner",
		"internal/engine/repair/accesses.go", "due[v.Members[i].Incarnation] = nil", "_ = i"),
	sourceRule("background: a failed dial makes a node recount members", "TestMinorityGivesNoWrongAnswer",
		"internal/network/membership/minsize.go", " && l.failedDials == failedDials", ""),
	{
		name:  "background: an idle expiry does not drop the copies of other owners",
		test:  []string{"./test", "TestReadRepairKeepsEntry"},
		edits: []edit{{"internal/state/store/store.go", "return hasIdleTTL &&", "return false &&"}},
	},
}
