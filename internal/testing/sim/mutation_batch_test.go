package sim_test

const groupCommitFile = "internal/engine/replication/groupcommit.go"

// batchMutations lists the rules for writes that share a request.
var batchMutations = []mutation{
	sourceRule("batch: a group has one set of owners", "TestGroupsKeepFailuresApart",
		groupCommitFile, "key.owners |= 1 << (i % 64)", "_ = i"),
	sourceRule("batch: a group has similar deadlines", "TestGroupsKeepFailuresApart",
		groupCommitFile, "deadline.IsZero() || latest", "true || latest"),
	sourceRule("batch: each call gets its own outcomes", "TestConcurrentWritesShareRequests",
		groupCommitFile, "g.outcomes[offset : offset+count]", "g.outcomes[:count]"),
	sourceRule("batch: the request outlives a caller that leaves", "TestCancelledWriteDoesNotAffectItsGroup",
		groupCommitFile, "g.waiting.Add(-1) > 0 && remaining > 0", "false"),
	sourceRule("batch: a few writes are not delayed", "TestFewWritesAreNotDelayed",
		groupCommitFile, "l.calls <= busyLaneCalls", "l.calls <= 1"),
}
