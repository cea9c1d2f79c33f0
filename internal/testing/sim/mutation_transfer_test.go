package sim_test

// dropSkippedVersion makes a source send nothing for a value that it skips.
var dropSkippedVersion = []edit{
	{"internal/engine/repair/page.go", "c.Add(pos, s.appendOmitted(c.Records, codec, &e))", ""},
}

// transferMutations lists the rules for the order of a transfer, and for skipped values.
var transferMutations = []mutation{
	sourceRule("transfer: written entries go first", "TestJoinCopiesSessionsFirst",
		"internal/engine/repair/sync.go", "kind: writtenEntries, source: j.source, shards: ahead,",
		"kind: writtenEntries, source: j.source,"),
	{
		name: "transfer: a silent source loses its slot",
		// In about one run of six, the answering sources are the first to get a slot.
		test:  []string{"./test", "TestSilentSourcesDelayNoOtherSource", "-test.count=10", "-test.failfast"},
		edits: []edit{{"internal/engine/repair/slots.go", "timeLeft, sl.release)", "timeLeft, func() {})"}},
	},
	sourceRule("transfer: a temporary owner keeps an awaited copy", "TestFullTemporaryOwnerKeeps",
		"internal/engine/repair/orphans.go", ".Load() && !isGaining", ".Load() && false"),
	sourceRule("transfer: a full member sets a budget", "TestScaleDownKeepsFrequentlyRead",
		"internal/engine/repair/budget.go", "if !isFull {", "if !isFull || true {"),
	sourceRule("transfer: a member with room sets no budget", "TestRowsThatFitKeepAllCopies",
		"internal/engine/repair/budget.go", "if !isFull {", "if !isFull && false {"),
	unitRule("transfer: spare copies do not make a member full", "./internal/state/bytestore", "TestCopyBudgets",
		"internal/state/bytestore/spare.go", "s.used.Load()-s.spareBytes.Load() >=", "s.used.Load() >="),
	sourceRule("transfer: a false death gains no shards", "TestFullTemporaryOwnerKeeps",
		"internal/engine/repair/orphans.go", "case s.isGainedLocked(shard):", "case s.machine.InFullSync(shard):"),
	sourceRule("transfer: the budget goes to frequently read values", "TestScaleDownKeepsFrequentlyRead",
		"internal/engine/repair/budget.go", "uint64(e.Reads())<<56 | ", ""),
	sourceRule("transfer: values within a reserve are sent", "TestScaleDownKeepsFrequentlyRead",
		"internal/state/store/page.go", "if s.exceedsReserve(ns) {", "if true {"),
	{
		name:  "transfer: the version of a skipped value is sent",
		test:  []string{"./test", "TestSkippedValueRemovesDeletedRow"},
		edits: dropSkippedVersion,
	},
	{name: "transfer: the simulation skips values", plan: "skip", seeds: 60, edits: dropSkippedVersion},
	sourceRule("transfer: a large tag table takes few round trips", "TestReadRepairWithLargeTagTable",
		"internal/model/protocol/tags.go", "MaxTagPageRows = 1 << 13", "MaxTagPageRows = 1 << 10"),
	sourceRule("transfer: a read repair does not wait for the tags of other caches", "TestReadRepairWithLargeTagTable",
		"internal/state/tagtable/tagtable.go", "return t.cacheSeq(protocol.AnyTag(keyspace)).Load()", "return t.Seq()"),
	sourceRule("transfer: a read repair sends no watermarks of other caches", "TestReadRepairTakesOneRoundTrip",
		"internal/engine/repair/tagsweep.go", "s.store.Tags.SeqOf(ns.Keyspace) == 0", "false"),
	sourceRule("transfer: a read repair recovers a rejected value", "TestReadRepairFindsValueBelowWatermark",
		"internal/engine/repair/readrepair.go", "\ts.recoverRejected(ctx, v, ns, key, copies)\n", ""),
	sourceRule("transfer: a read repair recovers only the newest entry", "TestReadRepairRecoversNoOlderValue",
		"internal/engine/repair/readrepair.go", "e == nil || e.Order != newest.Order", "e == nil"),
	sourceRule("transfer: a read repair recovers no value below a watermark", "TestReadRepairRecoversNoOlderValue",
		"internal/engine/repair/readrepair.go", "isCovered(newest, c.watermark)", "false"),
	sourceRule("transfer: a read repair of an oversized value drops the older value", "TestReadRepairOfOversizedValue",
		"internal/engine/repair/readrepair.go", "\t\ts.store.Supersede(ns, key, e.Order)\n", ""),
	sourceRule("transfer: Touch finds a skipped value", "TestWritesFindValueThatThePrimaryHasSkipped",
		"internal/engine/replication/conditional.go", "wr.store.MayLackLoadedValues(ns)",
		"wr.store.StatsOf(ns).Evictions > 0"),
	sourceRule("transfer: a skipped value is no fallback for an absent key", "TestValueThatThePrimaryHasSkipped",
		"internal/engine/load/fill.go", "l.store.MayLackLoadedValues(f.ns)", "l.store.StatsOf(f.ns).Evictions > 0"),
}
