package sim_test

// hookMutations lists the rules that isolate a node from the application's functions.
var hookMutations = []mutation{
	// Raft logs debug records under a mutex, where blocking would stop virtual time.
	sourceRule("hooks: the node does not wait for its log", "TestBlockedHook/Logger:Handle",
		"internal/base/task/log.go", "h.queue.push(queuedRecord{owned, h})",
		"if r.Level > slog.LevelDebug { h.deliver(owned) }"),
	sourceRule("hooks: a failed Start flushes the log", "TestStoppingFlushesTheLog",
		"wiring.go", "n.local.LogQueue.Close()", ""),
	sourceRule("hooks: requests stop waiting for the tracer", "TestBlockedHook/Inject",
		"internal/state/local/trace.go", "time.After(tracerTimeout)", "time.After(time.Hour)"),
	sourceRule("hooks: Close does not wait for the codec of a shared read", "TestCloseDoesNotWaitForBlockedCodec",
		"internal/engine/read/keep.go", "if shared.cohort == nil {", "if true {"),
	sourceRule("hooks: a reversal does not wait for the dialer", "TestBlockedHook/DialContext",
		"internal/network/peer/reverse.go", "p.awaitDial(ctx,", "p.awaitDial(p.Ctx,"),
}
