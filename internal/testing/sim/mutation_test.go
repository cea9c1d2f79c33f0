package sim_test

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

var (
	mutations = flag.String("sim.mutations", "", "take rules of the protocol out of the product and see that it shows: all, or the beginning of a name in the table")
	trusted   = flag.Bool("sim.trusted", false, "do not see as well that the product as it is passes")
)

// An edit takes a line out of the product, or puts another in its place. The
// old text must be there exactly once.
type edit struct {
	file     string // below the module's root
	old, new string
}

// A mutation is a product without one rule of DESIGN.md, section 6.
type mutation struct {
	name  string // the rule's number, and what of it is gone
	edits []edit

	// What shows the damage: a plan of the simulation within so many seeds, or
	// a test of some package.
	plan  string
	seeds int
	test  []string // package, expression, and flags
}

var table = []mutation{
	{name: "1 a stamp moves past what another owner holds", test: []string{"./internal/engine/replication", "TestWriteGoesPast"}, edits: []edit{
		{"internal/engine/replication/primary.go", "if round == maxReassignments || ", "if round >= 0 || "},
	}},
	{name: "1 the higher version wins", plan: "calm", seeds: 20, edits: []edit{
		{"internal/state/store/store.go", "o.Compare(e.Order) >= 0", "o == e.Order"},
	}},
	{name: "2 a late write is refused, and one that is known not taken again", test: []string{"./internal/engine/replication", "TestLateWriteIsRefused"}, edits: []edit{
		{"internal/engine/replication/coordinator.go", "late := wr.local.HLC.Read() > until", "late := wr.local.HLC.Read() > until && false"},
		{"internal/engine/replication/coordinator.go", "w.deadline != 0 && now > w.deadline", "w.deadline != 0 && now > w.deadline && false"},
		{"internal/engine/replication/operation.go", "if o.findLocked(id) != nil {\n\t\treturn nil\n\t}", "if o.findLocked(id) != nil && !o.byID[id].replicated {\n\t\treturn nil\n\t}"},
	}},
	{name: "2 a clear that comes late is refused", test: []string{"./internal/engine/replication", "TestAbandonedClearSpares"}, edits: []edit{
		{"internal/engine/replication/clear.go", "watermark.Time > until", "watermark.Time == 0"},
	}},
	{name: "2 a write first aborts abandoned writes of its key", test: []string{"./internal/engine/replication", "TestAbandonedWriteDoesNotOvertake"}, edits: []edit{
		{"internal/engine/fence/fence.go", "return t.size.Load() == 0", "return true"},
	}},
	{name: "2 a clear is aborted before it fails over", test: []string{"./internal/engine/replication", "TestClearOverABrokenConnection"}, edits: []edit{
		{"internal/engine/replication/clear.go", "&& call.Sent {", "&& call == nil {"},
	}},
	{name: "linear: a request that is too old is refused", test: []string{"./internal/engine/replication", "TestVeryLateWrite"}, edits: []edit{
		{"internal/engine/linear/serve.go", "if !l.isRequestExpired(&q) {", "if true {"},
	}},
	{name: "2 an operation has one id", plan: "links", seeds: 300, edits: []edit{
		{"internal/engine/replication/operation.go", "if o.findLocked(id) != nil {\n\t\treturn nil\n\t}", "if false {\n\t\treturn nil\n\t}"},
	}},
	{name: "2 a later attempt asks who knows of the first", test: []string{"./internal/engine/replication", "TestWriteThatADeadOwner"}, edits: []edit{
		{"internal/engine/replication/primary.go", "wr.recoverAttempts(ctx, ns, writes)", ""},
	}},
	{name: "2 what was replaced after it took place is not stamped anew", test: []string{"./internal/engine/replication", "TestWriteThatWaitsOnAStoppedOwner"}, edits: []edit{
		{"internal/engine/replication/replica.go", "Reason: rejectionReason(held.HasEntry, wr.operations.wasApplied(it.OpID))", "Reason: rejectionReason(held.HasEntry, false)"},
	}},
	{name: "2 what a former owner drops has not taken place", test: []string{"./internal/engine/replication", "TestWriteThatIsNotKept"}, edits: []edit{
		{"internal/engine/replication/replica.go", "opLog = wr.forwarded", "_ = wr.forwarded"},
	}},
	{name: "2 what took place and is gone is put back", test: []string{"./internal/engine/replication", "TestWriteThatIsKnownAndGone"}, edits: []edit{
		{"internal/engine/replication/primary.go", "wr.reapply(ns, w, w.version)", "_ = wr.reapply"},
	}},
	{name: "7 what a source that died left is numbered", test: []string{"./internal/engine/repair", "TestCopiesOfASource"}, edits: []edit{
		{"internal/engine/repair/untracked.go", "s.store.Vectors.NextSeq(shard)", "_ = shard"},
	}},
	{name: "3 a write detaches the loads under way", plan: "loads", seeds: 20, edits: []edit{
		{"internal/state/store/store.go", "\tif e.Order.IsWrite() {\n\t\ts.onWrite(ns, key)\n\t}", ""},
	}},
	{name: "3 a fill is older than what was written since its load began", plan: "loads", seeds: 20, edits: []edit{
		{"internal/engine/load/run.go", "r.Entry.Order = f.order", "r.Entry.Order = version.OfWrite(l.local.HLC.Next())"},
		{"internal/state/store/store.go", "\tif e.Order.IsWrite() {\n\t\ts.onWrite(ns, key)\n\t}", ""},
	}},
	{name: "4 a key is loaded once", plan: "loads", seeds: 20, edits: []edit{
		{"internal/engine/load/load.go", "f == nil || mode == private", "true"},
	}},
	{name: "4 a load waits for those whose connection broke", test: []string{"./internal/engine/load", "TestConnectionBreaksUnderALoad"}, edits: []edit{
		{"internal/engine/load/load.go", "f.phase == running && f.detached && !f.invalid", "f == nil"},
	}},
	{name: "4 who is late counts that as nobody's silence", test: []string{"./internal/network/gossip", "TestLate$"}, edits: []edit{
		{"internal/network/gossip/delegate.go", "lag >= d.g.timing.interval/2", "lag < 0"},
	}},
	{name: "5 a queued load is shed when it cannot finish in time", test: []string{"./internal/engine/load", "TestQueuedLoadIsShed"}, edits: []edit{
		{"internal/engine/load/load.go", "margin = max(margin, fastest)", "margin = min(margin, fastest)"},
	}},
	{name: "5 a keepalive extends a delegated load", test: []string{"./test", "TestLongLoadWithoutCallers"}, edits: []edit{
		{"internal/engine/load/delegate.go", "if f != nil {\n\t\tl.renewDelegationLocked(f)", "if false {\n\t\tl.renewDelegationLocked(f)"},
	}},
	{name: "5 a load is lent to who has the loader", plan: "bare", seeds: 400, edits: []edit{
		{"internal/engine/load/delegate.go", "d.Start(f.id)", "f.id == 0"},
	}},
	{name: "4 a new owner waits for a load of the one before it", test: []string{"./internal/engine/load", "TestOwnersChangeUnderALoad"}, edits: []edit{
		{"internal/engine/repair/readrepair.go", "range v.PossibleLoaders(shard, s.local.Clock.Now())", "range v.PendingOwners(shard)"},
	}},
	{name: "4 a new owner waits for a load of one that left", test: []string{"./internal/engine/load", "TestOwnersChangeUnderALoad"}, edits: []edit{
		{"internal/state/cluster/view.go", "v.departed = departedMembers(before, v, now)", "v.departed = nil"},
	}},
	{name: "4 what was loaded for another owner is there when its callers ask it", test: []string{"./internal/engine/load", "TestNextCallFindsWhat"}, edits: []edit{
		{"internal/engine/replication/replicator.go", "if len(urgent) > 0 {", "if len(urgent) < 0 {"},
	}},
	{name: "5 an owner that cannot load does not say that nothing can be loaded", test: []string{"./test", "TestLoadIsLentAround"}, edits: []edit{
		{"internal/engine/read/read.go", "r.hasNoEntry() && g.CanLoad && !ns.CanLoad()", "r.hasNoEntry() && g.CanLoad && false"},
	}},
	{name: "6 the other owners confirm a conditional write", plan: "rivals", seeds: 60, edits: []edit{
		{"internal/engine/replication/conditional.go", "if err := wr.prepare(ctx, ns, w, base, ver); err != nil {", "if err := ctx.Err(); err != nil {"},
	}},
	{name: "6 a conditional write replaces its base and nothing else", plan: "calm", seeds: 60, edits: []edit{
		{"internal/engine/replication/conditional.go", "if other == nil {", "if other == nil || s != nil {"},
		{"internal/engine/replication/conditional.go", "store.FromRequest, &base)", "store.FromRequest, nil)"},
	}},
	{name: "6 who has confirmed a conditional write decides after it", test: []string{"./internal/engine/replication", "TestConfirmedWrite"}, edits: []edit{
		{"internal/engine/replication/conditional.go", "for wr.prepared.hasPending(key, w.OpID) && ", "for false && wr.prepared.hasPending(key, w.OpID) && "},
	}},
	{name: "6 a condition is decided by the sender's table", test: []string{"./internal/engine/replication", "TestConditionIsDecided"}, edits: []edit{
		{"internal/engine/replication/coordinator.go", "case w.Cond && req.Fields.Digest != v.Digest", "case w.Cond && v == nil"},
	}},
	{name: "1 no near copy is older than the store", test: []string{"./test", "TestReplicaKeepsNothingNear"}, edits: []edit{
		{"cache.go", "if owned && !r.Local && ", "if false && "},
	}},
	{name: "1 no near copy is of a value that has changed", test: []string{"./test", "TestValueThatChangedWhile"}, edits: []edit{
		{"internal/engine/read/hits.go", " && held.Version.Load == o.brief.Load", ""},
	}},
	{name: "1 no near copy has a token from after the last look", test: []string{".", "TestWriteBeforeTheToken"}, edits: []edit{
		{"internal/engine/read/hits.go", "token = h.Index.Generation(o.nearHash)", ""},
		{"internal/engine/read/hits.go", "return token, until,", "return h.Index.Generation(o.nearHash), until,"},
	}},
	{name: "1 no near copy is of a shard that was lost", test: []string{"./test", "TestValueOfAShardThatWasLost"}, edits: []edit{
		{"internal/engine/read/hits.go", "if !h.shards.OwnsSynced(int(o.key.Shard)) {", "if o == nil {"},
	}},
	{name: "7 a write waits for its owners", plan: "crash", seeds: 40, edits: []edit{
		{"internal/engine/replication/replicator.go", "if d.stalled && d.to.PreviousOwner {", "if d.stalled || !d.stalled {"},
		{"internal/engine/replication/replicator.go", "&& r.tryInline(ctx, d) {", "&& d == nil {"},
	}},
	{name: "7 the tables are read again before a write is acknowledged", test: []string{"./test", "TestAcknowledgedWriteIsWhere"}, edits: []edit{
		{"internal/engine/replication/replicator.go", "deliveries, outcome)\n\t\tif ctx.Err() != nil {", "deliveries, outcome)\n\t\tif ctx != nil {"},
	}},
	{name: "7 what no owner takes waits for the next ones", test: []string{"./test", "TestAllOwnersOfAKeyDie"}, edits: []edit{
		{"internal/engine/replication/coordinator.go", "wr.local.Clock.Elapsed()-ownersLost <= wr.local.Timeouts.Failover", "wr.local.Clock.Elapsed() < 0"},
	}},
	{name: "8 a delete leaves a tombstone", plan: "split", seeds: 300, edits: []edit{
		{"internal/engine/replication/primary.go", "wr.local.Clock.Elapsed() + store.TombstoneTime", "wr.local.Clock.Elapsed() + 1"},
		{"internal/state/store/watermark.go", "if write.IsZero() || ", "if k != nil || "}, // which does the same for a tombstone that is forgotten
	}},
	{name: "8 a clear leaves a floor", plan: "split", seeds: 200, edits: []edit{
		{"internal/state/store/clear.go", "cost = s.clears.setLocked(ns, shard, watermark)", "cost = 0"},
	}},
	{name: "8 a clear goes to former owners", test: []string{"./test", "TestClearGoesToFormerOwners"}, edits: []edit{
		{"internal/engine/replication/watermark.go", "for _, to := range v.AppendReplicationTargets(nil, shard, now) {", "_ = now\n\t\tfor _, to := range cluster.ReplicationTargets(v.InspectKey(shard)) {"},
	}},
	{name: "8 what is forgotten leaves a floor", plan: "tiny", seeds: 60, edits: []edit{
		{"internal/state/store/store.go", "\ts.RaiseKeyWatermark(&e.Key, o.Write)\n", ""},
	}},
	{name: "8 a floor is that of its key", test: []string{"./test", "TestSideThatForgot"}, edits: []edit{
		{"internal/model/version/watermark.go", "max(uint32(hash), 1)", "0"},
	}},
	{name: "8 who owns a shard again starts empty", test: []string{"./test", "TestWhoOwnsAShardAgain"}, edits: []edit{
		{"internal/engine/repair/orphans.go", "; orphaned && s.outdatedLocked(shard, l) {", "; orphaned && s.outdatedLocked(shard, l) && false {"},
	}},
	{name: "8 what came by another table counts for a moment", test: []string{"./test", "TestWhatCameByAnother"}, edits: []edit{
		{"internal/engine/repair/orphans.go", "!s.antiEntropy.pendingHandoff[shard].Load() && s.local", "s.local.Ctx == nil && s.local"},
	}},
	{name: "9 who owns nothing says so", plan: "storm", seeds: 40, edits: []edit{
		{"internal/engine/read/read.go", "may be outdated.\n\t\treturn rd.notOwnerReply(v, shard)", "may be outdated.\n\t\treturn mux.Reply{Code: protocol.ReplyAbsent}"},
	}},
	{name: "9 who sees other tables sends a write on", test: []string{"./test", "TestWriteGoesOnToOwners"}, edits: []edit{
		{"internal/engine/replication/replica.go", "len(changed) > 0 && req.Fields.Digest != ", "len(changed) < 0 && req.Fields.Digest != "},
	}},
	{name: "9 who sees other tables sends a clear on", test: []string{"./test", "TestClearGoesOnToOwners"}, edits: []edit{
		{"internal/engine/replication/clear.go", "len(changed) > 0 && req.Fields.Digest != ", "len(changed) < 0 && req.Fields.Digest != "},
	}},
	{name: "9 who has left tells nobody the members", test: []string{"./test", "TestNobodyJoinsByANode"}, edits: []edit{
		{"internal/network/membership/membership.go", "case ms.left.Load() && purpose == mux.PurposeStream:", "case ms.left.Load() && purpose == 0:"},
	}},
	{name: "9 who has left answers what it was asked", test: []string{"./test", "TestNodeThatLeavesAnswers"}, edits: []edit{
		{"internal/network/peer/pool.go", "for _, incarnation := range v.Lost(before) {", "for incarnation := range *p.known.LoadID() {\n\t\tif _, ok := v.LinearGet(incarnation); ok {\n\t\t\tcontinue\n\t\t}"},
	}},
	{name: "10 writes go to members that are new", test: []string{"./internal/state/cluster", "TestWritesGoToMembersThatAreNew"}, edits: []edit{
		{"internal/state/cluster/owners.go", "if now.Sub(v.Since) < v.grace {", "if now.Sub(v.Since) < 0 {"},
	}},
	{name: "9 a member behind a cut link is reached through others", plan: "link", seeds: 20, edits: []edit{
		{"internal/network/peer/route.go", "first := r.route.via.Swap(via) == nil", "first := false && r.route.via.Swap(via) == nil"},
	}},
	{name: "9 a refusal counts when nobody else reaches the member", plan: "resets", seeds: 40, edits: []edit{
		{"internal/network/peer/route.go", "via, gone := p.searchRelay(ctx, m, r)\n\tverdict", "via, gone := (*ring.Member)(nil), true\n\tverdict"},
		{"internal/network/peer/route.go", " && !p.Inbound.hasConnFrom(ctx, m.Incarnation) {", " {"},
	}},
	{name: "9 a refusal counts when it is new", test: []string{"./test", "TestRefusalsOfDifferentTimes"}, edits: []edit{
		{"internal/network/peer/connector.go", "if c.err == nil || !c.attemptedAt.Before(since) {", "if c != nil {"},
	}},
	{name: "9 nothing is loaded in place of owners that others reach", test: []string{"./test", "TestReadsWaitForAWay"}, edits: []edit{
		{"internal/engine/read/relay.go", "if left <= 0 || ctx.Err()", "if left != 0 || ctx.Err()"},
	}},
	{name: "10 writes go to the target table", plan: "storm", seeds: 100, edits: []edit{
		{"internal/state/cluster/owners.go", "if v.Target != v.Current {", "if v.Target == nil {"},
	}},
	{name: "10 who is about to own a key is asked when no owner answers", test: []string{"./test", "TestLastOwnerDies"}, edits: []edit{
		{"internal/engine/read/read.go", "if errors.Is(r.Err, errNoOwner) && rd.local.View.Load() == v ", "if ctx == nil "},
	}},
	{name: "10 two sides that meet are asked", test: []string{"./test", "TestReadsWhenSidesMeet"}, edits: []edit{
		{"internal/engine/repair/shards.go", "!known && m.State != ring.Joining", "!known && m.State == ring.Joining"},
	}},
	{name: "11 what a holder missed is found", test: []string{"./test", "TestMissedWritesAreMended"}, edits: []edit{
		{"internal/engine/repair/antientropy.go", "if c.shards.peers.Healthy(k.To) {", "if k.Items == nil {"},
	}},
	{name: "11 what a side had is found whose members the others did not miss", test: []string{"./test", "TestWritesOfASideThat|TestWhoOwnsAShardAgain"}, edits: []edit{
		{"internal/engine/repair/antientropy.go", "!c.pendingHandoff[shard].Load() && ", ""},
	}},
	{name: "shard: a former table retires only when all were seen without it", test: []string{"./internal/state/cluster", "TestFormerTablesRetire"}, edits: []edit{
		{"internal/state/cluster/retire.go", " == len(v.Members)", " > 0"},
	}},
	{name: "shard: a node that is called dead hears the holders again", test: []string{"./test", "TestCalledDead", "-test.count=5"}, edits: []edit{
		{"heartbeat.go", "\tn.shards.DeclaredDead()\n", ""},
	}},
	{name: "shard: who came back is heard", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "if known.rejoins > 0 || healed {", "if healed {"},
	}},
	{name: "shard: another side of a split is heard", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "if known.rejoins > 0 || healed {", "if known.rejoins > 0 || healed && known.rejoins > 0 {"},
	}},
	{name: "shard: the holders of a moment ago are heard", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "\t\t\t\ts.candidates = m.view.AppendHolders(nil, i)\n", ""},
	}},
	{name: "shard: who dies unheard makes others asked again", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "case m.Phase(i) == Syncing && slices.ContainsFunc(m.pendingSources(s), gone):", "case m.Phase(i) == Syncing && i < 0:"},
	}},
	{name: "shard: after a pause all are heard", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "\t\ts.afterPause = true\n", ""},
	}},
	{name: "shard: an answer is of its round", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "a.Round != s.round || ", ""},
	}},
	{name: "shard: an answer is of its term", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", " || m.alive[a.From.ID].rejoins != a.From.Rejoins {\n\t\treturn\n\t}\n\ts.responses = slices", " {\n\t\treturn\n\t}\n\ts.responses = slices"},
	}},
	{name: "shard: whom others wait for is heard", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "if h != nil && s.fullSync {", "if h != nil && s.fullSync && len(h.pending) < 0 {"},
	}},
	{name: "shard: who is ahead is heard", test: rule, edits: []edit{
		{"internal/engine/shard/machine.go", "lastResponse{from: from, ahead: true}", "lastResponse{from: from}"},
	}},
	{name: "11 what all sources forgot is dropped", test: []string{"./test", "TestDeletedStaysDeleted"}, edits: []edit{
		{"internal/engine/repair/fetch.go", "\tif mayHaveDeletes {\n", "\tif mayHaveDeletes && shard < 0 {\n"},
	}},
	{name: "11 what a full source has is adopted", test: []string{"./internal/engine/repair", "TestCopiesOfASource"}, edits: []edit{
		{"internal/engine/repair/fetch.go", "\t\ts.store.Vectors.Merge(shard, f.vector)\n", "\t\t_ = f\n"},
	}},
	{name: "12 an unfilled owner asks the others", plan: "storm", seeds: 60, edits: []edit{
		{"internal/engine/repair/readrepair.go", "for !s.Synced(shard) {", "for shard < 0 {"},
		{"internal/engine/repair/readrepair.go", "if s.Synced(ring.ShardOf(ns.Keyspace, key)) {", "if key != \"\" {"},
	}},
	{name: "13 expiry travels as the time that is left", plan: "storm", seeds: 40, edits: []edit{
		{"internal/model/protocol/entry.go", "remaining := max(expires-t.elapsed, 0)", "remaining := max(expires-t.elapsed, time.Hour)"},
	}},
	{name: "13 a clock that is set makes nothing expire", test: []string{"./test", "TestNothingExpires"}, edits: []edit{
		{"internal/base/clock/skew.go", "max(offset, time.Duration(s.maxAdvertised.Load()))", "offset"},
	}},
	{name: "13 what is read lives on at all holders", test: []string{"./test", "TestIdleTTLOfManyKeys"}, edits: []edit{
		{"internal/engine/repair/renewals.go", "for shard, hashes := range byShard {", "clear(byShard)\n\tfor shard, hashes := range byShard {"},
	}},
	{name: "14 a pause is noticed", plan: "pause", seeds: 40, edits: []edit{
		{"internal/base/clock/pause.go", "if time.Duration(now-before) > p.limit {", "if time.Duration(now-before) > p.limit*1000000 {"},
	}},
	{name: "14 after a pause nothing is served before the others are found", plan: "stop", seeds: 400, edits: []edit{
		{"internal/engine/repair/rejoin.go", "s.pause.stage.Store(stageRejoining)", "s.pause.stage.Store(stageNormal)"},
	}},
	{name: "14 after a pause who is gone may have a successor", test: []string{"./test", "TestOthersAreReplaced", "-test.count=10"}, edits: []edit{
		{"internal/engine/repair/rejoin.go", "peer.IsGone(err) && searched {", "peer.IsGone(err) {"},
	}},
	{name: "14 after a pause who lives at the seeds is asked again", plan: "stop", seeds: 250, edits: []edit{
		{"internal/engine/repair/rejoin.go", "peer.IsGone(err) && searched {", "peer.IsGone(err) {"},
		{"internal/engine/repair/rejoin.go", "if others && agreed ", "if others = len(v.Members) > 1; others && agreed "},
		{"internal/network/membership/discovery.go", " && !d.ms.shards.IsRejoining() {", " {"},
	}},
	{name: "14 what all who were stopped hold is in doubt", test: []string{"./test", "TestGoneWhileTwoOwners"}, edits: []edit{
		{"internal/engine/repair/readrepair.go", "return all && !(afterPause && held && s.possiblyDeleted(ns, key, watermark))", "return all"},
	}},
	{name: "14 a clock that is far off keeps its node out", test: []string{"./test", "TestClockFarOff"}, edits: []edit{
		{"internal/base/clock/skew.go", "is := distance > MaxSkew ||", "is := distance > MaxSkew*1000000 ||"},
	}},
	{name: "14 a clock that is set changes no stamp", test: []string{"./test", "TestClockThatIsSet"}, edits: []edit{
		{"internal/model/version/clock.go", "if c.Bound != nil {", "if false {"},
	}},
	{name: "15 what is announced is bounded", test: []string{"./internal/model/protocol", "Announcement"}, edits: []edit{
		{"internal/model/protocol/nodemeta.go", "len(b) == 0 || len(b) > MaxNodeMetaBytes", "len(b) == 0"},
	}},
	{name: "15 who has lost members looks at the seeds", plan: "reborn", seeds: 20, edits: []edit{
		{"internal/network/membership/discovery.go", "func (d *discovery) membersLost() { trySignal(d.lost) }", "func (d *discovery) membersLost() {}"},
		{"internal/network/membership/discovery.go", "refusal.Code != mux.RefusedIncarnation ||", "refusal.Code != 0 ||"},
	}},
	{name: "15 who has lost members has to be reached", test: []string{"./test", "TestRefusedMemberThatIsHeard"}, edits: []edit{
		{"internal/network/membership/membership.go", "\tms.addrVerified.Store(false)\n", ""},
	}},
	{name: "16 a connection that stays deaf is closed", plan: "deaf", seeds: 20, edits: []edit{
		{"internal/network/mux/keepalive.go", ">= c.opts.SilenceTimeout-interval", ">= 1000*c.opts.SilenceTimeout"},
		{"internal/network/peer/pool.go", "for _, incarnation := range v.Lost(before) {\n\t\tif r := p.Find(incarnation); r != nil {", "for _, incarnation := range v.Lost(before) {\n\t\tif r := p.Find(incarnation); r == nil {"},
	}},
	{name: "16 a handler learns that its caller is out of reach", test: []string{"./internal/network/mux", "Silence"}, edits: []edit{
		{"internal/network/mux/serve.go", "c.requirePingLocked()", "_ = c.requirePingLocked"},
	}},
	{name: "16 what else the peer says is no answer", test: []string{"./internal/network/mux", "TestSilenceOfAPeerThatIsHeard"}, edits: []edit{
		{"internal/network/mux/keepalive.go", "c.pongs.Load() == s.pongs:", "c.pongs.Load() == s.pongs && c.traffic.bytesIn.Load() == s.bytesIn:"},
	}},
	{name: "16 both ends prove the secret", test: []string{"./internal/network/mux", "Handshake|Replay|Strangers|Proof|Reflection"}, edits: []edit{
		{"internal/network/mux/handshake.go", "secret != \"\" && hmac.Equal(", "secret != \"\" || hmac.Equal("},
	}},
	{name: "16 what is changed on the way does not come through", test: []string{"./internal/network/mux", "TestRecords"}, edits: []edit{
		{"internal/network/mux/record.go", "if err != nil {\n\t\treturn nil, ErrTampered\n\t}", "if err != nil {\n\t\treturn record[recordHeaderSize : len(record)-recordTagSize], nil\n\t}"},
	}},
	{name: "16 what was sent stays secret when the secret is out", test: []string{"./internal/network/mux", "TestRecordsStaySecret"}, edits: []edit{
		{"internal/network/mux/record.go", "string(shared)+secret", "secret"},
	}},
	{name: "16 a direction has a key of its own", test: []string{"./internal/network/mux", "TestRecordsThatAreReflected"}, edits: []edit{
		{"internal/network/mux/record.go", "own, remote := roleServer, roleClient", "own, remote := roleClient, roleClient"},
	}},
	{name: "16 TLS reaches from one end to the other", test: []string{"./test", "TestTLSThatEnds"}, edits: []edit{
		{"internal/network/mux/handshake.go", "s.local.Secret == \"\" || bytes.Equal(own, h.channel)", "s.local.Secret != \"\" || bytes.Equal(own, h.channel)"},
	}},
	{name: "a process that crashed is gone though the next one leaves", test: []string{"./test", "TestCrashedProcess"}, edits: []edit{
		{"internal/network/membership/replaced.go", "o.State == ring.Leaving && ", "o.State == ring.Leaving && false && "},
	}},
	{name: "restore a: a file of the future is refused", test: []string{"./internal/engine/backup", "TestRestoreIsRefused"}, edits: []edit{
		{"internal/engine/backup/restore.go", "ahead > clock.MaxSkew {", "ahead > clock.MaxSkew*1000000 {"},
	}},
	{name: "restore a: versions of the future are refused", test: []string{"./internal/engine/backup", "TestRestoreOfVersions"}, edits: []edit{
		{"internal/engine/backup/restore.go", "if r.Local.HLC.ObserveTimestamp(timestamp) {", "if timestamp < 1<<63 {"},
	}},
	{name: "restore b: what has expired by the clock stays away", test: []string{"./internal/engine/backup", "TestRestoreNeverMakes"}, edits: []edit{
		{"internal/engine/backup/restore.go", "min(*until-time.Duration(r.startTime.UnixNano()), ", "min("},
	}},
	{name: "restore b: nothing has more time than it had left", test: []string{"./internal/engine/backup", "TestRestoreByAClock"}, edits: []edit{
		{"internal/engine/backup/restore.go", ", *until-time.Duration(s.Time.UnixNano()))", ")"},
	}},
	{name: "restore c: what is later stands", test: []string{"./internal/engine/backup", "TestRestoreChangesNothing"}, edits: []edit{
		{"internal/engine/repair/snapshot.go", "case held.HasEntry && (held.Order.Compare(e.Order) > 0 || held.Order.Load.Compare(e.Order.Load) > 0):", "case held.HasEntry && e.Flags == 99:"},
		{"internal/engine/repair/snapshot.go", "s.store.CompareAndApply(ns, key, e, from, &held.Order)", "e.Order, from != 99, s.store.LRU.Put(ns.Key(key), store.MetaOf(&e), e.Value)"},
	}},
	{name: "restore c: what was cleared stays away", test: []string{"./internal/engine/backup", "TestRestoreChangesNothing"}, edits: []edit{
		{"internal/engine/repair/snapshot.go", "s.store.ClearWatermark(ns, f.shard))) <= 0:", "s.store.ClearWatermark(ns, f.shard))) < -1:"},
	}},
	{name: "restore c: what may have been deleted stays away", test: []string{"./internal/engine/backup", "TestRestoreChangesNothing"}, edits: []edit{
		{"internal/engine/repair/snapshot.go", "case !held.HasEntry && !f.ahead && e.Order.Compare(held.Order) <= 0:", "case !held.HasEntry && !f.ahead && e.Flags == 99:"},
		{"internal/engine/repair/snapshot.go", "\tfrom := store.FromPeer\n\tif f.ahead {", "\tfrom := store.FromPeer\n\tif true {"},
	}},
	{name: "restore d: deletes come back", test: []string{"./internal/engine/backup", "TestRestoreOfTwoFiles/0s"}, edits: []edit{
		{"internal/engine/backup/restore.go", "if tombstones && s.Tombstones == 0 {", "if tombstones {"},
	}},
	{name: "restore d: what stands for forgotten deletes comes back", test: []string{"./internal/engine/backup", "TestRestoreOfTwoFiles"}, edits: []edit{
		{"internal/engine/repair/snapshot.go", "\ts.finishSync(f.shard, []*shardFetch{&f.shardFetch})\n", "\ts.coverUntracked(f.shard, nil)\n"},
	}},
	{name: "restore d: old loads stay away", test: []string{"./internal/engine/backup", "TestRestoreOfLoadedValues"}, edits: []edit{
		{"internal/engine/backup/restore.go", "r.startTime.Sub(validAt) > r.MaxAge {", "r.startTime.Sub(validAt) > r.MaxAge*1000 {"},
	}},
	{name: "restore e: values wait for their codec", test: []string{"./internal/engine/backup", "TestRestoreOfTypes"}, edits: []edit{
		{"internal/engine/repair/snapshot.go", "\te.Frequency = min(rec.Frequency, bytestore.MaxFrequency)\n", "\te.Frequency = min(rec.Frequency, bytestore.MaxFrequency)\n\tif ns.Registration.LoadID() == nil {\n\t\treturn protocol.RestoredTooLarge, nil\n\t}\n"},
	}},
	{name: "restore f: a shard that came back is compared", test: []string{"./internal/engine/backup", "TestRestoreIsCompared"}, edits: []edit{
		{"internal/engine/repair/snapshot.go", "if f.applied && !own {", "if f.applied && own {"},
	}},
	{name: "restore g: a linearizable cache comes back where nothing was written", test: []string{"./test", "TestLinearizableSnapshot"}, edits: []edit{
		{"internal/engine/linear/memory.go", "a.inUse.Store(true)", "a.inUse.Store(false)"},
	}},
	{name: "restore: what a node held before is in no snapshot", test: []string{"./test", "TestSnapshotDirHas"}, edits: []edit{
		{"internal/engine/repair/snapshot.go", "\t\tif s.holds(shard) {\n\t\t\theld", "\t\tif s.holds(shard) || s.left[shard].since != 0 {\n\t\t\theld"},
	}},
	{name: "restore: a node owes what it goes on with", test: []string{"./test", "TestRestartOfTheOne"}, edits: []edit{
		{"internal/engine/repair/orphans.go", "\t\ts.antiEntropy.pendingHandoff[shard].Store(true)\n", ""},
	}},
	{name: "restore: a node that goes on has the shards that it had", test: []string{"./test", "TestRestartCopies"}, edits: []edit{
		{"node.go", "Token: backup.PlacementToken(cfg.SnapshotDir)", "Token: backup.PlacementToken(\"\")"},
	}},
	{name: "restart: an interrupted start writes no snapshot", test: []string{"./test", "TestInterruptedStart"}, edits: []edit{
		{"internal/engine/backup/restart.go", "!r.interrupted && ", ""},
	}},
	{name: "restart: a joining node writes no snapshot", test: []string{"./test", "TestShutdownWhileJoining"}, edits: []edit{
		{"internal/engine/backup/restart.go", ".State == ring.Active", ".State != ring.Leaving"},
	}},
	{name: "restart: a cluster member's snapshot is outdated without a write", test: []string{"./test", "TestClusterCrashBrings"}, edits: []edit{
		{"internal/engine/backup/restart.go", "len(v.Members) > 1", "len(v.Members) < 0"},
	}},
	{name: "idle: a missed renewal leaves a gap", test: []string{"./test", "TestIdleTTLSurvives"}, edits: []edit{
		{"internal/engine/repair/renewals.go", "s.store.Vectors.NextSeq(shard)", "0"},
	}},
	{name: "idle: repair brings the expiry", test: []string{"./test", "TestIdleTTLSurvives"}, edits: []edit{
		{"internal/engine/repair/page.go", "hot || e.Idle == 0", "true"},
	}},
	{name: "17 a frame is bounded before it is read", test: []string{"./internal/model/wire", "FrameReader"}, edits: []edit{
		{"internal/model/wire/frame.go", "if uint64(n)+lengthSize > uint64(max) {", "if uint64(n)+lengthSize > uint64(max)<<16 {"},
	}},
	{name: "linear: who has no lease does not answer", test: histories, edits: []edit{
		{"internal/engine/linear/load.go", "if !l.Group.HasLeaseAt(now) {\n\t\treturn nil, false\n\t}", ""},
	}},
	{name: "linear: the lease is looked at after the request came", test: histories, edits: []edit{
		{"internal/engine/linear/load.go", "l.Group.HasLeaseAt(now)", "l.Group.HasLeaseAt(now - time.Second)"},
	}},
	{name: "linear: expiry is the primary's to decide", test: []string{"./internal/engine/linear", "TestExpiry"}, edits: []edit{
		{"internal/engine/linear/load.go", "if e == nil && !sh.incomplete {", "if e == nil && !sh.incomplete || e != nil && e.expired(now) {"},
	}},
	{name: "linear: the primary numbers the loads", test: []string{"./internal/engine/linear", "TestLateQuestion"}, edits: []edit{
		{"internal/engine/linear/load.go", "id: newID(),", "id: q.LoadID,"},
	}},
	{name: "linear: an evicted value is near no more", plan: "linear", seeds: 100, edits: []edit{
		{"internal/engine/linear/shard.go", "\tl.OnInvalidate(e.CacheKey) //", "\t//"},
	}},
	{name: "linear: no id of a member comes back", plan: "linear", seeds: 40, edits: []edit{
		{"internal/state/local/local.go", "= newIncarnation(l.Clock.Now())", "= ring.Keyspace(o.CacheKey) >> 1"},
	}},
	{name: "linear: leases do not wait behind values", test: []string{"./test", "TestLeasesBeside"}, edits: []edit{
		{"internal/network/peer/call.go", "return &r.group", "return &r.Calls"},
	}},
	{name: "linear: what is pending is resolved within one epoch", test: []string{"./internal/engine/linear", "TestOwnerAnswersBy"}, edits: []edit{
		{"internal/engine/linear/load.go", " || sh.epoch != q.Epoch && sh.generation != q.Generation", ""},
	}},
	{name: "linear: owners change when all are filled", test: []string{"./internal/engine/linear", "TestGrowsFaster", "-test.count=10"}, edits: []edit{
		{"internal/engine/group/epoch.go", "ring.Joining && !allSynced", "ring.Joining && r.synced != current.NextSeq"},
	}},
	{name: "linear: a lease is over for its member first", test: leases, edits: []edit{
		{"internal/engine/group/epoch.go", "LeaseTime * 105 / 100", "LeaseTime * 60 / 100"},
	}},
	{name: "linear: a leader counts the leases of the one before", test: leases, edits: []edit{
		{"internal/engine/group/epoch.go", "now < l.electedAt+LeaseExpiry || r != nil && !r.gone", "r != nil && !r.gone"},
	}},
	{name: "linear: most voters confirm who grants", test: leases, edits: []edit{
		{"internal/engine/group/serve.go", "if g.leaderState.startConfirm(g) {\n\t\t\tg.processOutput()\n\t\t}", "pending.done <- true\n\t\tg.leaderState.waiting = nil"},
	}},
	{name: "linear: clocks drift by no more than 2 %", test: leases, edits: []edit{
		{"internal/engine/group/group_test.go", "drift = 0.02", "drift = 0.04"},
	}},
	{name: "linear: who may still answer has a write", test: []string{"./internal/engine/linear", "TestWhoMayAnswer"}, edits: []edit{
		{"internal/engine/linear/placement.go", "if e.Closed {", "if e.NextSeq != p.n() {"},
	}},
	{name: "linear: a write is there when all have it", test: histories, edits: []edit{
		{"internal/engine/linear/replicate.go", "if len(missing) == 0 {", "if len(missing) == 0 || len(acked) > 0 {"},
	}},
	{name: "linear: what is pending is not read", test: histories, edits: []edit{
		{"internal/engine/linear/load.go", "|| e.pending() || e.expired(now)", "|| e.expired(now)"},
	}},
	{name: "linear: an earlier epoch writes no more", test: []string{"./internal/engine/linear", "TestAnEarlierEpoch"}, edits: []edit{
		{"internal/engine/linear/serve.go", "case a.Epoch != q.Epoch:", "case false:"},
	}},
	{name: "linear: an operation has one outcome", test: histories, edits: []edit{
		{"internal/engine/linear/operation.go", "sh.records[op] = t", ""},
	}},
	{name: "linear: a trace is no proof", test: []string{"./internal/engine/linear", "TestRetryAt"}, edits: []edit{
		{"internal/engine/linear/shard.go", "committed: !e.pending()", "committed: true"},
	}},
	{name: "linear: a write without room is undone", plan: "linear", seeds: 40, edits: []edit{
		{"internal/engine/linear/primary.go", "l.undo(ctx, sh, shardID, q, before)", "nil"},
	}},
	{name: "linear: a copy is of the same epoch", test: []string{"./internal/engine/linear", "TestWhoGives"}, edits: []edit{
		{"internal/engine/linear/serve.go", "case page.Epoch < req.Epoch:", "case false:"},
	}},
	{name: "linear: who lacks something gives no copy", test: []string{"./internal/engine/linear", "TestWhoGives"}, edits: []edit{
		{"internal/engine/linear/serve.go", "case sh.synced:", "case true:"},
	}},
	{name: "linear: only the primary knows that there is nothing", test: histories, edits: []edit{
		{"internal/engine/linear/load.go", "protocol.Response{Kind: protocol.ResponseNeedPrimary, Epoch: q.Epoch}", "protocol.Response{Kind: protocol.ResponseAbsent, Epoch: q.Epoch}"},
	}},
	{name: "linear: the next primary settles what it finds", test: []string{"./internal/engine/linear", "TestNextPrimarySettles"}, edits: []edit{
		{"internal/engine/linear/primary.go", "if e == nil || !e.pending() && !e.expired(now) {", "if e == nil || !e.expired(now) {"},
		{"internal/engine/linear/load.go", "if e != nil && (e.pending() || e.expired(now)) {", "if e != nil && e.expired(now) {"},
	}},
}

// What shows the damage to linearizable caches.
var (
	histories = []string{"./internal/engine/linear", "TestHistories", "-linear.seeds=100"}
	leases    = []string{"./internal/engine/group", "TestNobodyAnswersByAClosedEpoch"}
	rule      = []string{"./internal/engine/shard", "Test(Scripts|Model)$"}
)

const root = "../../.."

// apply returns the files of a mutation with its edits made, by absolute path.
func (m *mutation) apply(t *testing.T) map[string][]byte {
	t.Helper()
	files := make(map[string][]byte)
	for _, e := range m.edits {
		path, err := filepath.Abs(filepath.Join(root, e.file))
		require.NoError(t, err)
		text := files[path]
		if text == nil {
			text, err = os.ReadFile(path)
			require.NoError(t, err)
		}
		require.Equal(t, 1, bytes.Count(text, []byte(e.old)), "mutation %q: %s has moved on: how often it holds\n%s", m.name, e.file, e.old)
		files[path] = bytes.Replace(text, []byte(e.old), []byte(e.new), 1)
	}
	return files
}

// TestMutationsFitTheProduct fails when the product's text has moved away from
// under the table.
func TestMutationsFitTheProduct(t *testing.T) {
	for _, m := range table {
		t.Run(m.name, func(t *testing.T) { m.apply(t) })
	}
}

// overlay writes files for go's flag -overlay.
func overlay(t *testing.T, files map[string][]byte) string {
	t.Helper()
	dir := t.TempDir()
	replace := make(map[string]string)
	for path, text := range files {
		name := filepath.Join(dir, strings.ReplaceAll(filepath.Base(path), "_", "-"))
		require.NoError(t, os.WriteFile(name, text, 0o600))
		replace[path] = name
	}
	b, err := json.Marshal(map[string]any{"Replace": replace})
	require.NoError(t, err)
	name := filepath.Join(dir, "overlay.json")
	require.NoError(t, os.WriteFile(name, b, 0o600))
	return name
}

// detect builds the test of a mutation, over the files of overlay if there
// are such, runs it, and reports whether it failed, and its output.
func (m *mutation) detect(t *testing.T, overlay string) (found bool, output string) {
	t.Helper()
	pkg := "./internal/testing/sim"
	args := []string{"-test.timeout=10m"}
	if m.test != nil {
		pkg = m.test[0]
		args = append(append(args, "-test.run="+m.test[1]), m.test[2:]...)
	} else {
		args = append(args, "-test.run=TestSeeds", "-sim.stop", "-sim.plan="+m.plan, fmt.Sprint("-sim.seeds=", m.seeds))
	}
	binary := filepath.Join(t.TempDir(), "mutant.test")
	build := []string{"test", "-c", "-o", binary}
	if overlay != "" {
		build = append(build, "-overlay", overlay)
	}
	compile := exec.Command("go", append(build, pkg)...)
	compile.Dir = root
	out, err := compile.CombinedOutput()
	require.NoError(t, err, "%s", out)
	run := exec.Command(binary, args...)
	run.Dir = filepath.Join(root, pkg)
	run.Env = append(os.Environ(), "PEERCACHE_TESTS=all")
	out, err = run.CombinedOutput()
	return err != nil, string(out)
}

// TestMutations takes each rule out of the product and sees that the product
// is found to be broken, and that it is not without that.
func TestMutations(t *testing.T) {
	if *mutations == "" {
		t.Skip("takes minutes: -sim.mutations=all")
	}
	healthy := make(map[string]bool)
	for _, m := range table {
		if *mutations != "all" && !strings.HasPrefix(m.name, *mutations) {
			continue
		}
		t.Run(m.name, func(t *testing.T) {
			began := time.Now()
			found, output := m.detect(t, overlay(t, m.apply(t)))
			require.True(t, found, "the product without it passes:\n%s", output)
			require.Regexp(t, `--- FAIL|panic: |fatal error: `, output, "no test has failed")
			t.Logf("found in %v: %s", time.Since(began).Round(time.Second), firstOf(output))
			key := fmt.Sprint(m.plan, m.seeds, m.test)
			if !healthy[key] && !*trusted {
				found, output = m.detect(t, "")
				require.False(t, found, "the product as it is fails as well:\n%s", output)
				healthy[key] = true
			}
		})
	}
}

// firstOf returns the line of an output that says what was found.
func firstOf(output string) string {
	for line := range strings.Lines(output) {
		for _, mark := range []string{"* ", "Error:", "panic: "} {
			if _, text, ok := strings.Cut(line, mark); ok {
				return strings.TrimSpace(text)
			}
		}
	}
	return strings.TrimSpace(output)
}
