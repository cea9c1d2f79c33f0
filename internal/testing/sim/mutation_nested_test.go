package sim_test

// componentRule is like sourceRule for a test in test/components.
func componentRule(name, test, file, old, replacement string) mutation {
	m := sourceRule(name, test, file, old, replacement)
	m.test[0] = "./test/components"
	return m
}

// nestedMutations lists the rules for loaders that read or replace cached values,
// and for dropping rows of the tag table.
var nestedMutations = []mutation{
	componentRule("fill: a loader does not wait for a batch", "TestBatchLoaderReadsItsOwnCache",
		"internal/engine/load/wait.go", "if w.mayDeadlockWith(f.flight) {", "if false {"),
	componentRule("fill: a batch that reads itself is a cycle", "TestCycleWithinBatch",
		"internal/engine/load/run.go", "Contains(ns.Keyspace, keys...)", "Contains(0, keys...)"),
	componentRule("fill: a loader bypasses the near cache", "TestDerivedValueInheritsLagLimit",
		"internal/engine/read/hits.go", "load.ReadsFrom(ctx) != nil", "false"),
	componentRule("fill: Clear deletes the tag of derived values", "TestDerivedValuesDoNotOutlive",
		"internal/engine/replication/clear.go", "{protocol.DerivedTag(ns.Keyspace)}", "{}"),
	componentRule("fill: a derived value inherits the age of its inputs", "TestDerivedValueInheritsAge",
		"internal/engine/load/fill.go", "meta.AsOf = asOf", "meta.AsOf = f.asOf"),
	componentRule("fill: an input with too many tags shares every tag", "TestDerivedValueInheritsAge",
		"internal/engine/load/nested.go", "add(anyTag)", ""),
	componentRule("fill: a value with too many tags shares every tag", "TestDerivedValueInheritsAge",
		"internal/engine/load/nested.go", "case !tags.Has(anyTag):", "case true:"),
	sourceRule("fill: a batch does not repeat its failed query", "TestOverlappingBatchesQuery",
		"internal/engine/read/claim.go", "if c.ownFailure != nil {", "if false {"),
	componentRule("fill: a derived value survives known deletions", "TestDerivedValuesDoNotOutlive",
		"internal/engine/load/nested.go", "spared+1", "spared*0"),
	componentRule("fill: a replacing fill outranks the old value", "TestReplacedValueStaysGone",
		"internal/engine/load/fill.go", "order.Write.Successor()", "order.Write"),
	componentRule("fill: Refresh overtakes a Touch", "TestTouchDoesNotUndoRefresh",
		"internal/engine/load/fill.go", "if touched &&", "if false && touched &&"),
	componentRule("sweep: members merge rows before they are dropped", "TestEntriesSurviveUnrelated",
		"internal/engine/repair/tagsweep.go", "s.pushTags(ctx, v, m, seq)", "s.pushTags(ctx, v, m, 0)"),
	componentRule("sweep: a missed watermark removes entries", "TestBothSidesOfPartitionDropRows",
		"internal/state/tagtable/watermarks.go", "merged[w.Origin] < w.Seq", "false"),
	componentRule("sweep: valid entries are copied again", "TestPausedMemberMissesDroppedRows",
		"internal/engine/repair/tagsweep.go", "lostEntries[shard].Store(true)", "lostEntries[shard].Store(false)"),
	componentRule("sweep: the horizon rejects old entries", "TestSlowLoadCannotOutlast",
		"internal/state/tagtable/watermarks.go", "timestamp <= horizon", "horizon == 1"),
}
