package sim_test

// engineRule is like sourceRule for a test in a package under internal/engine.
func engineRule(name, pkg, test, file, old, replacement string) mutation {
	m := sourceRule(name, test, file, old, replacement)
	m.test[0] = "./internal/engine/" + pkg
	return m
}

// nestedMutations lists the rules for loaders that read or replace cached values,
// and for dropping rows of the tag table.
var nestedMutations = []mutation{
	engineRule("fill: a loader does not wait for a batch", "load", "TestBatchLoaderReadsItsOwnCache",
		"internal/engine/load/wait.go", "if w.mayDeadlockWith(f.flight) {", "if false {"),
	engineRule("fill: a batch that reads itself is a cycle", "load", "TestCycleWithinBatch",
		"internal/engine/load/run.go", "Contains(ns.Keyspace, keys...)", "Contains(0, keys...)"),
	engineRule("fill: a loader bypasses the near cache", "load", "TestDerivedValueInheritsLagLimit",
		"internal/engine/read/hits.go", "load.ReadsFrom(ctx) != nil", "false"),
	engineRule("fill: Clear deletes the tag of derived values", "load", "TestDerivedValuesDoNotOutlive",
		"internal/engine/replication/clear.go", "{protocol.DerivedTag(ns.Keyspace)}", "{}"),
	engineRule("fill: a derived value inherits the age of its inputs", "load", "TestDerivedValueInheritsAge",
		"internal/engine/load/fill.go", "meta.AsOf = asOf", "meta.AsOf = f.asOf"),
	engineRule("fill: a derived value survives known deletions", "load", "TestDerivedValuesDoNotOutlive",
		"internal/engine/load/nested.go", "spared+1", "spared*0"),
	engineRule("fill: a replacing fill outranks the old value", "load", "TestReplacedValueStaysGone",
		"internal/engine/load/fill.go", "order.Write.Successor()", "order.Write"),
	engineRule("fill: Refresh overtakes a Touch", "load", "TestTouchDoesNotUndoRefresh",
		"internal/engine/load/fill.go", "if touched &&", "if false && touched &&"),
	engineRule("sweep: members merge rows before they are dropped", "repair", "TestEntriesSurviveUnrelated",
		"internal/engine/repair/tagsweep.go", "s.pushTags(ctx, v, m, seq)", "s.pushTags(ctx, v, m, 0)"),
	engineRule("sweep: a missed watermark removes entries", "repair", "TestBothSidesOfPartitionDropRows",
		"internal/state/tagtable/watermarks.go", "merged[w.Origin] < w.Seq", "false"),
	engineRule("sweep: valid entries are copied again", "repair", "TestPausedMemberMissesDroppedRows",
		"internal/engine/repair/tagsweep.go", "lostEntries[shard].Store(true)", "lostEntries[shard].Store(false)"),
	engineRule("sweep: the horizon rejects old entries", "repair", "TestSlowLoadCannotOutlast",
		"internal/state/tagtable/watermarks.go", "timestamp <= horizon", "horizon == 1"),
}
