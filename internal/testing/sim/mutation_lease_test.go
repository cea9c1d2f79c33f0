package sim_test

// coherenceTest returns the test field for a cluster test of near copies.
func coherenceTest(name string) []string { return []string{"./test/components", name} }

// leaseScripts is the test field for the scripts of the lease state machines.
var leaseScripts = []string{"./internal/state/lease", "TestScripts"}

// summaryTests is the test field for the tests of aggregated renewals.
var summaryTests = []string{"./internal/state/lease", "TestSummary"}

// leaseMutations lists the rules that keep near copies coherent, in the order
// of docs/design/near-copies.md.
var leaseMutations = []mutation{
	{
		name: "lease: a grant verifies the stored version",
		test: coherenceTest("TestGrantConditions"),
		edits: []edit{
			{
				"internal/engine/coherence/coherence.go",
				"HasEntry: true}",
				"HasEntry: true} || true",
			},
		},
	},
	{
		name: "lease: a grant needs a synced shard",
		test: coherenceTest("TestGrantConditions"),
		edits: []edit{
			{"internal/engine/coherence/coherence.go", "!l.shards.Synced(shard) || ", ""},
		},
	},
	{
		name: "lease: only the primary grants",
		test: coherenceTest("TestGrantConditions"),
		edits: []edit{
			{"internal/state/lease/directory.go", "d.view.Primary(shard) != self || ", ""},
		},
	},
	{
		name: "lease: only a member in the view gets a grant",
		test: coherenceTest("TestGrantConditions"),
		edits: []edit{
			{"internal/state/lease/directory.go", " || !mayHold(d.view, member)", ""},
			{
				"internal/state/lease/directory.go",
				"m, _ := d.view.Find(member)\n\t\th = &holder{member: m.Member,",
				"h = &holder{member: ring.Member{Incarnation: member},",
			},
		},
	},
	{
		name: "lease: an invalidation since the request discards the copy",
		test: coherenceTest("TestInvalidationOvertakesGrant"),
		edits: []edit{
			{
				"internal/engine/core/near.go",
				"\tswitch e := &r.Entry; {",
				"\tt.Generation = c.near.Generation(t.Hash)\n\tswitch e := &r.Entry; {",
			},
		},
	},
	{
		name: "lease: a table change since the request discards the copy",
		test: coherenceTest("TestGrantFromEarlierTableIsRejected"),
		edits: []edit{
			{"internal/state/lease/holder.go", "h.stopped || req.round != h.agreement.Round()", "h.stopped"},
		},
	},
	{
		name: "lease: a change in the store invalidates the copies",
		test: coherenceTest("TestRestoreInvalidatesCopies"),
		edits: []edit{
			{"internal/state/store/registration.go", "\ts.observer.OnChange(ns.Name, key)\n", ""},
		},
	},
	{
		name: "lease: an eviction invalidates the copies",
		test: coherenceTest("TestEvictionInvalidatesCopies"),
		edits: []edit{
			{"internal/state/store/store.go", "s.observer.OnChange(ns.name, key)", "_ = key"},
		},
	},
	{
		name: "lease: a Clear invalidates the copies",
		test: coherenceTest("TestReplicaWaitsDuringClear"),
		edits: []edit{
			{"internal/state/store/registration.go", "\ts.observer.OnClear(ns.Name)\n", ""},
		},
	},
	{
		name: "lease: the primary waits for invalidations",
		test: coherenceTest("TestWritesAreSeenAtOnce"),
		edits: []edit{
			{barrierFile, "if !w.version.IsZero() {", "if w.isRepeated() && !w.version.IsZero() {"},
		},
	},
	{
		name: "lease: the primary's fast path waits for invalidations",
		test: coherenceTest("TestWritesAreSeenAtOnce"),
		edits: []edit{
			{barrierFile, "if !w.version.IsZero() {", "if !w.isRepeated() && !w.version.IsZero() {"},
		},
	},
	{
		name: "lease: a retry on the primary waits for invalidations",
		test: coherenceTest("TestRetriedWriteWaits"),
		edits: []edit{
			{machineFile, "case m.kind == Summed:", "case m.kind == Summed || m.kind == Repeated:"},
			// The earlier attempt would otherwise wait on behalf of the retry.
			{barrierFile, "\tx.wr.operations.end(x.writes)\n", ""},
			{barrierFile, "NewBarrier(x.ns)", "NewBarrier(x.ns); x.wr.operations.end(x.writes)"},
		},
	},
	{
		name: "lease: a retry on a replica sends invalidations",
		test: coherenceTest("TestRetryCoversForFailedGrantor"),
		edits: []edit{
			{machineFile, "case m.kind == Summed:", "case m.kind == Summed || m.kind == Repeated:"},
		},
	},
	{
		name: "lease: a replica waits for invalidations",
		test: coherenceTest("TestReplicaWaitsForInvalidations"),
		edits: []edit{
			{"internal/engine/replication/replica.go", "range invalidating {", "range invalidating[:0] {"},
		},
	},
	{
		name: "lease: ApplyFast declines a write with pending invalidations",
		test: coherenceTest("TestReplicaWaitsForInvalidations"),
		edits: []edit{
			{"internal/engine/replication/replica.go", "case wr.isInvalidating(&it):", "case false:"},
		},
	},
	{
		name: "lease: a replica also waits if the write changed nothing",
		test: coherenceTest("TestReplicaWaitsForInvalidations/retry"),
		edits: []edit{
			{
				"internal/engine/replication/replica.go",
				"\theld, applied := wr.applyReplicated(it)\n",
				"\tif wr.store.CurrentVersion(it.Namespace, it.Key).Order == it.Entry.Order {\n" +
					"\t\tdefer func() { it.Key = \"\" }()\n\t}\n\theld, applied := wr.applyReplicated(it)\n",
			},
		},
	},
	{
		name: "lease: a write waits for the invalidations of earlier writes",
		test: coherenceTest("TestWriteWaitsForEarlierInvalidation"),
		edits: []edit{
			{
				"internal/state/lease/update.go",
				"\tif c := d.caches[cache]; c != nil {\n\t\treturn c.rows",
				"\tdelete(d.pending, protocol.Invalidation{Cache: cache, Key: key})\n" +
					"\tif c := d.caches[cache]; c != nil {\n\t\treturn c.rows",
			},
		},
	},
	{
		name: "lease: a write waits for the invalidation of an earlier Clear",
		test: coherenceTest("TestWriteWaitsForEarlierInvalidation"),
		edits: []edit{
			{
				"internal/state/lease/directory.go",
				"\t\td.pending[protocol.Invalidation{Cache: cache, All: true}],\n",
				"",
			},
		},
	},
	{
		name: "lease: a Clear waits for the invalidations of earlier writes",
		test: coherenceTest("TestWriteWaitsForEarlierInvalidation"),
		edits: []edit{
			{
				"internal/state/lease/directory.go",
				"return inv.Cache == cache }",
				"return inv.Cache == cache && inv.All }",
			},
		},
	},
	{
		name: "lease: the primary waits during a Clear",
		test: coherenceTest("TestWriteWaitsForEarlierInvalidation"),
		edits: []edit{
			{
				"internal/engine/coherence/barrier.go",
				"pending := b.leases.PendingInCache(b.ns)",
				"var pending Pending",
			},
		},
	},
	{
		name: "lease: a replica waits during a Clear",
		test: coherenceTest("TestReplicaWaitsDuringClear"),
		edits: []edit{
			{"internal/engine/replication/clear.go", "wr.nearLeases.PendingInCache(ns))", "nil)"},
		},
	},
	{
		name: "lease: a confirmation leaves the directory alone",
		test: coherenceTest("TestLateConfirmationKeepsNewCopyRegistered"),
		edits: []edit{
			{
				"internal/state/lease/directory.go",
				"\tcase o == Confirmed:\n",
				"\tcase o == Confirmed:\n\t\tfor r := d.byAge.next; r != &d.byAge; r = r.next {\n" +
					"\t\t\tr.holders = nil\n\t\t}\n",
			},
		},
	},
	{
		name: "lease: the wait allows for clock drift",
		test: coherenceTest("TestWaitAllowsForClockDrift"),
		edits: []edit{
			{"internal/state/lease/lease.go", "Wait = Duration * 105 / 100", "Wait = Duration"},
		},
	},
	{
		name: "lease: a timeout ends the subscription",
		test: coherenceTest("TestTimeoutEndsSubscription"),
		edits: []edit{
			{"internal/state/lease/directory.go", "case o == Confirmed:", "case o == Confirmed || o == TimedOut:"},
		},
	},
	{
		name: "lease: a refused connection is a confirmation",
		test: coherenceTest("TestExitedMemberCausesNoWait"),
		edits: []edit{
			{"internal/engine/coherence/invalidate.go", "case peer.IsGone(err):", "case peer.IsGone(err) && false:"},
		},
	},
	{
		name: "lease: leaving the view is no confirmation",
		test: coherenceTest("TestLeavingViewIsNoConfirmation"),
		edits: []edit{
			{
				"internal/state/lease/directory.go",
				"ok && m.State == ring.Leaving {",
				"!ok || m.State == ring.Leaving {",
			},
		},
	},
	{
		name: "lease: a lapsed lease is no confirmation",
		test: coherenceTest("TestLapsedLeaseIsNoConfirmation"),
		edits: []edit{
			{
				"internal/state/lease/directory.go",
				"d.removeIfLapsedLocked(h, now)\n\tif h.removed {",
				"if h.removed || now >= h.leaseEnd {",
			},
		},
	},
	{
		name: "lease: a pending invalidation shortens a renewal",
		test: coherenceTest("TestRenewalIsShortenedByPendingInvalidation"),
		edits: []edit{
			{"internal/state/lease/directory.go", "max(b.grantLimit-now, 0)", "max(b.grantLimit-now, Duration)"},
		},
	},
	{
		name: "lease: a grant counts from before the request",
		test: coherenceTest("TestLeaseCountsFromRequest"),
		edits: []edit{
			{
				"internal/engine/coherence/coherence.go",
				"\treturn l.holder.Accept(req, g)\n",
				"\ts := l.holder.Accept(req, g)\n\tif s != nil {\n" +
					"\t\tl.holder.Renewed(s, l.local.Clock.Elapsed(), g)\n\t}\n\treturn s\n",
			},
		},
	},
	{
		name: "lease: a renewal counts from before the request",
		test: coherenceTest("TestLeaseCountsFromRequest"),
		edits: []edit{
			{
				"internal/engine/coherence/renew.go",
				"Renewed(s, sent, grant)",
				"Renewed(s, max(sent, l.local.Clock.Elapsed()), grant)",
			},
		},
	},
	{
		name: "lease: every grant renews the lease",
		test: coherenceTest("TestRenewals"),
		edits: []edit{
			{
				"internal/state/lease/holder.go",
				"\ts.extend(req.sent, g)\n",
				"\tif s.until.Load() == 0 {\n\t\ts.extend(req.sent, g)\n\t}\n",
			},
		},
	},
	{
		name: "lease: an ended subscription is never revived",
		test: coherenceTest("TestTimeoutEndsSubscription"),
		edits: []edit{
			{"internal/state/lease/holder.go", "case s == nil || s.Number < g.Subscription:", "case s == nil:"},
		},
	},
	{
		name: "lease: a copy dies after five minutes",
		test: coherenceTest("TestCopyLifetime"),
		edits: []edit{
			{"internal/engine/core/near.go", "lease.CopyLifetime", "2*lease.CopyLifetime"},
		},
	},
	{
		name: "lease: a row outlives its copies",
		test: coherenceTest("TestCopyLifetime"),
		edits: []edit{
			{"internal/state/lease/directory.go", "CopyLifetime * 105 / 100", "CopyLifetime * 95 / 100"},
		},
	},
	{
		name: "lease: moved shards are dropped by the holder",
		test: coherenceTest("TestHolderDropsCopiesOfMovedShards"),
		edits: []edit{
			{"internal/engine/coherence/coherence.go", "l.store.DropNearShards(change.Moved())", ""},
		},
	},
	{
		name: "lease: moved shards are invalidated by the old grantor",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/directory.go", "c.moved.Has(int(r.shard))", "false"},
		},
	},
	{
		name: "lease: a lapsed holder gets no lease until it confirms",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/directory.go", "b.grantLimit = now", ""},
		},
	},
	{
		name: "lease: a lapsed holder does not delay writes",
		test: coherenceTest("TestSilentHolderSoon"),
		edits: []edit{
			{"internal/state/lease/directory.go", "case now >= h.leaseEnd:", "case false:"},
		},
	},
	{
		name: "lease: a subscription ends when its holder leaves the view",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"internal/state/lease/lease.go", " || !mayHold(c.view, holder)", ""},
		},
	},
	{
		name: "lease: a subscription ends when its grantor leaves",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"internal/state/lease/lease.go", " || !isActive(c.view, grantor)", ""},
		},
	},
	{
		name: "lease: a subscription ends when a partition heals",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/lease.go", "return c.healed || ", "return "},
		},
	},
	{
		name: "lease: the holder ends subscriptions after a view change",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"internal/engine/coherence/coherence.go", "\tl.holder.SetView(change)\n", ""},
		},
	},
	{
		name: "lease: the grantor ends subscriptions after a view change",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"internal/state/lease/directory.go", "else if c.ends(d.opts.Self, member) {", "else if false {"},
		},
	},
	{
		name: "lease: the holder ends subscriptions after a reset",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"internal/engine/coherence/coherence.go", "\tl.holder.EndSubscriptions()\n", ""},
		},
	},
	{
		name: "lease: the grantor ends subscriptions after a reset",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"internal/engine/coherence/coherence.go", "\tl.directory.EndSubscriptions()\n", ""},
		},
	},
	{
		name: "lease: a pause ends all subscriptions",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"heartbeat.go", "MarkStale()\n\tn.nearLeases.Reset()\n", "MarkStale()\n"},
		},
	},
	{
		name: "lease: being declared dead ends all subscriptions",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"heartbeat.go", "DeclaredDead()\n\tn.nearLeases.Reset()\n", "DeclaredDead()\n"},
		},
	},
	{
		name: "lease: a member stops holding before it leaves",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"node.go", "\tn.nearLeases.StopHolding()\n\tn.backup", "\tn.backup"},
			{"internal/state/lease/holder.go", "c.ends(grantor, h.agreement.self)", "c.ends(grantor, grantor)"},
		},
	},
	{
		name: "lease: a member stops holding before it closes",
		test: coherenceTest("TestSubscriptionEnds"),
		edits: []edit{
			{"node.go", "\tn.nearLeases.StopHolding()\n\tn.local", "\tn.local"},
		},
	},
	{
		name: "lease: the grantor keeps its directory while the last lease runs",
		test: coherenceTest("TestLastLeaseOutlivesSubscription"),
		edits: []edit{
			{"internal/state/lease/directory.go", "h.subscription == 0 && now >= h.leaseEnd", "h.subscription == 0"},
		},
	},
	{
		name: "lease: a lease needs a confirmed table",
		test: coherenceTest("TestNoLeasesUnderUnconfirmedTable"),
		edits: []edit{
			{"internal/state/lease/holder.go", " || !r.isConfirmedByWriters()", ""},
		},
	},
	{
		name: "lease: a confirmation needs the same digest",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/agreement.go", "if digest != r.View.Digest {", "if false {"},
		},
	},
	{
		name: "lease: the writer covers for a primary that did not acknowledge",
		test: coherenceTest("TestWriterCoversForFailedGrantor/Set"),
		edits: []edit{
			{
				"internal/state/lease/agreement.go",
				"primary != a.self && primary != ackedBy {",
				"primary != a.self && primary != ackedBy && false {",
			},
		},
	},
	{
		name: "lease: a Clear covers for a primary that did not acknowledge",
		test: coherenceTest("TestWriterCoversForFailedGrantor/Clear"),
		edits: []edit{
			{"internal/engine/coherence/barrier.go", "range shards {", "range shards[:0] {"},
		},
	},
	{
		name: "lease: a new primary covers for the old grantor",
		test: coherenceTest("TestNewPrimaryCoversForOldGrantor"),
		edits: []edit{
			{"internal/state/lease/agreement.go", "if r.moved.Has(shard) {", "if false {"},
		},
	},
	{
		name: "lease: a shard counts as moved until a table is confirmed",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/agreement.go", "case len(old.Unconfirmed()) > 0:", "case false:"},
		},
	},
	{
		name: "lease: every shard has moved for a new process",
		test: leaseScripts,
		edits: []edit{
			{
				"internal/state/lease/agreement.go",
				"case old == nil || c.healed:",
				"case old == nil:\n\tcase c.healed:",
			},
		},
	},
	{
		name: "lease: every hit checks the lease against the clock",
		test: coherenceTest("TestFrozenHolderDelaysWritesOnce"),
		edits: []edit{
			{
				"internal/engine/read/hits.go",
				"MayServe(e.Lease, h.Namespace, at)",
				"MayServe(e.Lease, h.Namespace, 0)",
			},
		},
	},
	{
		name: "lease: a full directory invalidates its oldest rows",
		test: coherenceTest("TestFullDirectory"),
		edits: []edit{
			{
				"internal/state/lease/directory.go",
				"> limit); r = d.byAge.next {\n",
				"> limit); r = d.byAge.next {\n\t\tr.holders = r.holders[:0]\n",
			},
		},
	},
	{
		name: "lease: the directory has a memory limit",
		test: coherenceTest("TestFullDirectory"),
		edits: []edit{
			{
				"internal/engine/coherence/coherence.go",
				"return l.memory.Size() / directoryShare",
				"return l.memory.Size()",
			},
		},
	},
	{
		name: "lease: a timeout shortens the leases of a holder",
		test: coherenceTest("TestTimeoutShortensLeases"),
		edits: []edit{
			{"internal/state/lease/directory.go", "\t\td.markSlowLocked(h.member.Incarnation, slowAfterTimeout)\n", ""},
		},
	},
	{
		name: "lease: a frequently written key gets no leases",
		test: coherenceTest("TestWriteHeavyKeyGetsFewLeases"),
		edits: []edit{
			{"internal/state/near/lease.go", "wasteful := *waste > wasteThreshold", "wasteful := false"},
		},
	},
	{
		name: "lease: the owners see the reads of near copies",
		test: coherenceTest("TestNearReadsPreventEviction"),
		edits: []edit{
			{"internal/engine/read/hits.go", "\n\th.shards.Accesses.RecordNear(e.RingHash)", ""},
		},
	},
	{
		name: "lease: aggregation needs a new epoch for an ended subscription",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/directory.go", "d.epoch++", ""},
		},
	},
	{
		name: "lease: aggregation takes the shortest lease of a grantor",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/directory.go", "min(all.Duration,", "max(all.Duration,"},
		},
	},
	{
		name: "lease: aggregation compares epochs",
		test: summaryTests,
		edits: []edit{
			{"internal/state/lease/holder.go", "h.epochs[grantor] == s.epoch", "h.epochs[grantor] != 0"},
		},
	},
	{
		name: "lease: aggregation counts from before the poll",
		test: summaryTests,
		edits: []edit{
			{"internal/state/lease/aggregator.go", "min(s.Duration, remaining)", "Duration"},
		},
	},
	{
		name: "lease: aggregation forgets a removed grantor",
		test: summaryTests,
		edits: []edit{
			{"internal/state/lease/aggregator.go", "a.base = a.version", ""},
		},
	},
	{
		name: "lease: aggregation starts over with a new aggregator",
		test: summaryTests,
		edits: []edit{
			{"internal/state/lease/holder.go", "to.Incarnation != h.aggregator", "h.aggregator == 0"},
		},
	},
	{
		name: "lease: aggregation skips an excluded holder",
		test: summaryTests,
		edits: []edit{
			{"internal/state/lease/aggregator.go", " || now < p.excludedUntil", ""},
		},
	},
}
