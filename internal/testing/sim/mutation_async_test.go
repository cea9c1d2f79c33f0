package sim_test

const limiterPackage = "./ratelimit"

// ignoreMovingShards lets asynchronous increments skip the replicas while their shard moves.
var ignoreMovingShards = []edit{
	{"internal/state/cluster/owners.go", "return !slices.EqualFunc(", "return false && !slices.EqualFunc("},
}

// asyncMutations lists the rules for asynchronous increments.
var asyncMutations = []mutation{
	unitRule("async: the limiter waits for no replica", limiterPackage, "TestFrozenReplicaDelaysNoCall",
		"internal/model/protocol/write.go", "w.Async = r.Bool()", "r.Bool()"),
	unitRule("async: other increments wait for the replicas", limiterPackage, "TestOrdinaryIncrementWaits",
		"internal/engine/replication/conditional.go", "return b.async && ", "return "),
	unitRule("async: the count is queued for the replicas", limiterPackage, "TestFailedOwner",
		"internal/engine/replication/conditional.go", "wr.replicator.fills.add(", "_ = ("),
	unitRule("async: increments leave room in the queue", limiterPackage, "TestBurstReachesTheReplica",
		"internal/engine/replication/fills.go", "return len(f.pending) >= maxPendingFills/2", "return false"),
	{
		name: "async: a replica records the use of a counter",
		// Without the rule, one run in four still evicts no busy counter.
		test: []string{limiterPackage, "TestFloodOfKeysEvictsNoBusyCounter", "-test.count=10"},
		edits: []edit{
			{"internal/engine/replication/replica.go", "if it.OpID == 0 && it.Entry.Order.IsWrite() {", "if false {"},
		},
	},
	{
		name: "async: a moving shard waits for the replicas",
		// Without the rule, one run in 25 still loses no count.
		test:  []string{limiterPackage, "TestDeployUnderTrafficLosesNoCount", "-test.count=5"},
		edits: ignoreMovingShards,
	},
	{name: "async: the simulation moves counters", plan: "async-counters", seeds: 60, edits: ignoreMovingShards},
}
