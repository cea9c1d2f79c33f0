package sim_test

// removalMutations lists the rules that keep a read-modify-write from undoing a removal,
// and the rules that keep writers and lock holders from waiting too long or too briefly.
var removalMutations = []mutation{
	sourceRule("removal: a commit checks the running Clears", "TestReadModifyWriteDoesNotUndoRemoval",
		"internal/engine/replication/removals.go", "t.clears = append(t.clears, c)", ""),
	sourceRule("removal: a replica refuses a cleared base", "TestReadModifyWriteDoesNotUndoClearOnReplica",
		"internal/engine/replication/prepare.go", "isCleared := p.HasValue &&", "isCleared := false &&"),
	sourceRule("removal: a commit requires a fresh base", "TestReadModifyWriteDoesNotUndoExpiry",
		"internal/state/store/store.go", "expired := base.IsFresh &&", "expired := false &&"),
	{
		name: "removal: an Update keeps its turn after an expiry",
		// Without the rule, the Update still wins the race in about one run of five.
		test:  []string{"./test", "TestShortTTLDoesNotStarveUpdate", "-test.count=10"},
		edits: []edit{{"internal/engine/replication/conditional.go", "c.turn.Renew()", ""}},
	},
	sourceRule("removal: a relay dials again after a hangup", "TestKillDoesNotDelayWrites/3",
		"internal/network/peer/forward.go", "(IsGone(err) || isHangup(err))", "IsGone(err)"),
	{
		name:  "removal: the holder of a lost lease has time to stop",
		test:  []string{"./lock", "TestHolderOfLostLeaseHasTimeToStop"},
		edits: []edit{{"lock/lease.go", "\t\tl.awaitHolder()\n", ""}},
	},
}
