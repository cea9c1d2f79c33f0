package sim_test

const (
	machineFile = "internal/engine/primary/primary.go"
	barrierFile = "internal/engine/replication/barrier.go"
)

// executionMutations lists the rules for running the steps of a write on its primary.
var executionMutations = []mutation{
	sourceRule("execution: a small write needs no goroutine", "TestSmallWritesNeedNoGoroutine",
		"internal/engine/replication/serve.go", "if len(req.Body) > maxFastBody {", "if req != nil {"),
	sourceRule("execution: a goroutine takes over a late write", "TestSmallWritesNeedNoGoroutine",
		"internal/engine/replication/serve.go", "\t\treturn peer.InlineTimeout\n", "\t\treturn time.Hour\n"),
	sourceRule("execution: a stalled replica leaves room for other writes", "TestStalledReplicaBlocksNoOtherWrites",
		"internal/engine/replication/lanes.go", "key.owners |= 1 << (i % 64)", "key.owners, _ = 3, i"),
	componentRule("execution: a failed condition ends the turn", "TestConflictChangesNothing",
		machineFile, "\t\tm.hasTurn = true\n", ""),
}
