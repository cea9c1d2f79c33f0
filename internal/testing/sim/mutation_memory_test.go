package sim_test

// memoryMutations lists the rules for spare copies and compression.
var memoryMutations = []mutation{
	sourceRule("spare: a replica evicts its loaded values first", "TestDataThatFitsOnce",
		"internal/state/bytestore/spare.go", "return isLoaded &&", "return false && isLoaded &&"),
	sourceRule("spare: the rule applies within the limit of a cache", "TestDataThatFitsOnce",
		"internal/state/bytestore/spare.go", "return l.spareBytes.Load()*spareShare > l.bytes.Load()", "return false"),
	sourceRule("spare: hot copies stay", "TestFullCacheEvictsSpareCopiesFirst",
		"internal/state/bytestore/evict.go", "return spare, left, f > 0", "return spare, left, false"),
	sourceRule("spare: expired entries are removed first", "TestExpiredValuesDoNotDisplace",
		"internal/state/store/watch.go", " || s.Entries.EndangersSpares()", ""),
	sourceRule("spare: the values of a former primary are demoted", "TestDeployKeepsValues",
		"internal/engine/repair/shards.go", "s.demoteShards(before, after)", ""),
	sourceRule("spare: a promoted replica fetches its evicted copies", "TestDeployKeepsValues",
		"internal/engine/repair/shards.go", "s.updatePromotionsLocked(before, after)", ""),
	sourceRule("spare: a leaving primary waits for the fetch", "TestLeavingPrimaryWaits",
		"internal/engine/repair/handoff.go", "!m.HandingOff && s.isPromotedFrom(member)", "false"),
	sourceRule("spare: the fetch brings back no written value", "TestPromotionFetchesOnly",
		"internal/engine/repair/promotion.go", "if rec.Entry.Order.IsWrite() {", "if false {"),
	sourceRule("spare: the fetch displaces no written value", "TestPromotionDisplacesNo",
		"internal/engine/repair/promotion.go", "return hasRoom ||", "return hasRoom || true ||"),
	sourceRule("spare: a cache at its limit evicts expired entries first", "TestBurstAfterExpiry",
		"internal/state/bytestore/namespace.go", "g.evictExpiredAtHand(s, c); found", "int64(0), false; found"),
	sourceRule("compression: limits count the plain value", "TestSizeLimitsCountThePlainValue",
		"internal/model/protocol/entry.go", "return codec.PlainLen(e.Value, e.CodecID)",
		"return codec.PlainLen(e.Value, 0)"),
}
