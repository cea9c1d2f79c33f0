package sim_test

const (
	bytestorePackage = "./internal/state/bytestore"
	phrasePackage    = "./internal/base/phrase"
)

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
	sourceRule("spare: a replica without evictions fetches too", "TestPromotionCompletesShard",
		"internal/engine/repair/promotion.go", "stats.Entries == 0 && ", ""),
	sourceRule("spare: a leaving primary waits for the fetch", "TestLeavingPrimaryWaits",
		"internal/engine/repair/handoff.go", "m.State == ring.Leaving && s.isPromoted", "false && s.isPromoted"),
	sourceRule("spare: an overloaded primary waits if it leaves", "TestOverloadedPrimaryThatLeaves",
		"internal/engine/repair/handoff.go", "m.State == ring.Leaving && s.is", "!m.HandingOff && s.is"),
	sourceRule("spare: the fetch brings back no written value", "TestPromotionFetchesOnly",
		"internal/engine/repair/promotion.go", "if rec.Entry.Order.IsWrite() {", "if false {"),
	sourceRule("spare: the fetch waits for the transfer of its shards", "TestHandoffSendsEachValueOnce",
		"internal/engine/repair/promotion.go", "s.Holds(shard) && !s.HasCopy(shard)", "false"),
	sourceRule("spare: the fetch displaces no written value", "TestPromotionDisplacesNo",
		"internal/engine/repair/promotion.go", "return hasRoom ||", "return hasRoom || true ||"),
	sourceRule("spare: a cache at its limit evicts expired entries first", "TestBurstAfterExpiry",
		"internal/state/bytestore/namespace.go", "g.evictExpiredAtHand(s, c); found", "int64(0), false; found"),
	sourceRule("compression: limits count the plain value", "TestSizeLimitsCountThePlainValue",
		"internal/model/protocol/entry.go", "return codec.PlainLen(e.Value, e.CodecID)",
		"return codec.PlainLen(e.Value, 0)"),
	sourceRule("compression: a client always compresses", "TestClientAlwaysCompresses",
		"internal/engine/core/load.go", "!c.n.Client && ", ""),
	sourceRule("packing: a member can disable it", "TestDisableCompressionAppliesToOneMember",
		"internal/state/store/packing.go", "reg != nil && reg.Disable", "false && reg.Disable"),
	unitRule("packing: written values stay plain", bytestorePackage, "TestWhichValuesArePacked",
		"internal/state/bytestore/pack.go", ":= m.Version.Write != m.Version.Load", ":= true"),
	unitRule("packing: a declined value releases its table", bytestorePackage, "TestTableIsFreed",
		"internal/state/bytestore/pack.go", "if action != Put {", "if false {"),
	unitRule("packing: a few values do not keep a table", bytestorePackage, "TestNewFormatGetsANewTable",
		"internal/state/bytestore/repack.go", "old.saved.Load() >= phrase.TableBytes", "phrase.TableBytes > 0"),
	unitRule("packing: failed attempts back off", bytestorePackage, "TestRandomValuesAreRarelySampled",
		"internal/state/bytestore/learn.go", "min(p.failures.Load(), 16)", "0"),
	unitRule("packing: equal samples count once", phrasePackage, "TestEqualSamplesCountOnce",
		"internal/base/phrase/learn.go", "bytes.Compare), bytes.Equal)",
		"bytes.Compare), func(_, _ []byte) bool { return false })"),
}
