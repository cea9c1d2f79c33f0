package sim_test

const (
	taskPackage  = "./internal/base/task"
	brakePackage = "./internal/state/brake"
)

// queueMutations lists the rules for the queue of MaxLoads, and for loaders that fail or are
// cut short.
var queueMutations = []mutation{
	sourceRule("queue: the oldest waiter gets a turn", "TestQueueStarvesNoWorker",
		"internal/base/task/queue.go", "if !q.isNewestsTurn {", "if false {"),
	sourceRule("queue: the newest waiter gets a turn", "TestFastCachePassesTheBacklog",
		"internal/base/task/queue.go", "if !q.isNewestsTurn {", "if true {"),
	sourceRule("queue: a late waiter loses its turn", "TestOverloadedQueueKeepsServing",
		"internal/base/task/queue.go", "return q.observedTimeout != 0 &&", "return false &&"),
	unitRule("queue: a patient waiter gets its turn back", taskPackage, "TestQueueScripts",
		"internal/base/task/queue.go", " && -margin < left", ""),
	sourceRule("queue: a resumed call has a spare permit", "TestLoadersThatHoldConnections",
		"internal/base/task/semaphore.go", " || (p.free == 0 && priority >= p.spareFrom)", ""),
	sourceRule("queue: a nested load has the node's spare permit", "TestLoadersThatHoldConnections",
		"internal/base/task/semaphore.go", "p.spareFrom = Urgent", ""),
	sourceRule("queue: a cache leaves refresh slots", "TestSlowRefreshesLeaveSlots",
		"internal/engine/load/refresh.go", "Size()*3/4", "Size()"),
	sourceRule("queue: refreshes leave slots", "TestRefreshesLeaveSlots",
		"internal/engine/load/refresh.go", "maxLoads-maxLoads/4", "maxLoads"),
	sourceRule("queue: a direct query goes after a load", "TestDirectQueriesDoNotDelay",
		"internal/engine/load/load.go", "return task.Uncached", "return task.Normal"),
	sourceRule("failure: one caller retries", "TestOneFailureCostsOneQuery",
		"internal/engine/load/claim.go", "if s == firstAttempt {", "if false {"),
	sourceRule("failure: a direct query is retried once", "TestOneFailedDirectQuery",
		"internal/engine/read/claim.go", "q.failed = r.Err != nil", ""),
	sourceRule("failure: an incomplete result is discarded", "TestResultAfter",
		"internal/engine/load/run.go", "call.discardIncomplete(outcomes)", ""),
	sourceRule("failure: a loader that ignores its context keeps its result", "TestFunctionThatIgnoresItsContext",
		"internal/engine/load/context.go", " || !c.isWatched.Load()", ""),
	sourceRule("failure: an early timeout belongs to the caller", "TestEarlyTimeoutOfAnImpatientCaller",
		"internal/engine/load/context.go", "< DeadlineMargin", "< 0"),
	sourceRule("failure: an early timeout counts as overdue", "TestEarlyTimeoutsKeepTheFallbackFast",
		"internal/engine/read/claim.go", "< load.DeadlineMargin", "< 0*load.DeadlineMargin"),
	sourceRule("failure: a single burst starts no pause", "TestSingleBurstCausesNoPause",
		"internal/state/brake/pause.go", ">= end-took/2 {", ">= 0 {"),
	sourceRule("failure: repeated bursts start a pause", "TestRepeatedBurstsCauseAPause",
		"internal/state/brake/pause.go", "follows(p.burstEnd) || ", ""),
	unitRule("failure: canceled calls do not renew a pause", brakePackage, "TestScripts",
		"internal/state/brake/pause.go", " || p.cause.predicts(c.Waited)", ""),
}
