package sim_test

// nearTest returns the test field for a test of the near cache.
func nearTest(name string) []string { return []string{"./internal/state/near", name} }

// updateMutations lists the rules for invalidations that carry the new value, in the
// order of docs/design/near-copies.md.
var updateMutations = []mutation{
	sourceRule("near update: a decoded copy keeps its tags", "TestOwnCopyIsInvalidated",
		"internal/state/near/update.go", "e.tagCheck.Store(tagsUnchecked)", ""),
	{
		name: "near update: only small values are sent",
		test: coherenceTest("TestUpdateCarriesOnly"),
		edits: []edit{
			{"internal/model/protocol/nearlease.go", " && e.ValueLen() <= MaxUpdateBytes", ""},
		},
	},
	{
		name: "near update: values with metadata are not sent",
		test: coherenceTest("TestUpdateCarriesOnly"),
		edits: []edit{
			{"internal/model/protocol/nearlease.go", " && e.Meta == nil", ""},
		},
	},
	{
		name: "near update: values with an idle TTL are not sent",
		test: coherenceTest("TestUpdateCarriesOnly"),
		edits: []edit{
			{"internal/model/protocol/nearlease.go", " && e.Idle == 0", ""},
		},
	},
	{
		name: "near update: a Delete is not sent as a value",
		test: coherenceTest("TestUpdateIsCheckedByHolder"),
		edits: []edit{
			{"internal/model/protocol/nearlease.go", " && e.IsValue()", ""},
		},
	},
	{
		name: "near update: a former primary sends none",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/update.go", " || d.view.Primary(int(r.shard)) != d.opts.Self", ""},
		},
	},
	{
		name: "near update: an ended subscription gets none",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/update.go", " && h.subscription != 0", ""},
		},
	},
	{
		name: "near update: a leased absence gets none",
		test: leaseScripts,
		edits: []edit{
			{"internal/state/lease/update.go", "r.missing || ", ""},
		},
	},
	{
		name: "near update: a rejected write is not sent",
		test: coherenceTest("TestUpdateNeedsAppliedWrite"),
		edits: []edit{
			{
				"internal/state/store/store.go",
				"if base != nil && ",
				"if base != nil {\n\t\t\ts.announceEntry(ns, key, &old, e, from)\n\t\t}\n\t\tif base != nil && ",
			},
		},
	},
	{
		name:  "near update: the last change in a request wins",
		plan:  "lease-writers",
		seeds: 100,
		edits: []edit{
			{"internal/state/lease/directory.go", "} else if !item.All {", "} else if false {"},
		},
	},
	{
		name:  "near update: the holder stays in the directory",
		plan:  "lease-nodes",
		seeds: 20,
		edits: []edit{
			{"internal/state/lease/update.go", "update, now)\n\t\treturn false", "update, now)\n\t\treturn true"},
		},
	},
	{
		name: "near update: a holder that declines leaves the directory",
		test: coherenceTest("TestUpdateIsDeclinedIfUnread"),
		edits: []edit{
			{"internal/state/lease/directory.go", "\t\td.removeDeclinedLocked(b, reply)\n", ""},
		},
	},
	{
		name: "near update: a decline does not undo a later grant",
		test: coherenceTest("TestUpdateDeclinedBeforeNewGrant"),
		edits: []edit{
			{"internal/state/lease/update.go", " || b.regranted", ""},
		},
	},
	{
		name: "near update: the backlog of a holder is bounded",
		test: []string{"./internal/state/lease", "TestUpdateBacklog"},
		edits: []edit{
			{"internal/state/lease/update.go", " && backlog < maxUpdateBacklog", ""},
		},
	},
	{
		name: "near update: reads in flight are not kept",
		test: nearTest("TestUpdateRejectsReadInFlight"),
		edits: []edit{
			{"internal/state/near/update.go", "\ts.generation(mixed).Add(generationStep)\n", ""},
		},
	},
	{
		name:  "near update: a declined update drops the copy",
		plan:  "lease-writers",
		seeds: 100,
		edits: []edit{
			{"internal/state/near/update.go", "\t\tn.dropLocked(s, old, way)\n", "\t\t_ = way\n"},
		},
	},
	{
		name: "near update: only an older copy is replaced",
		test: coherenceTest("TestUpdateArrivesLate"),
		edits: []edit{
			{"internal/state/near/update.go", "case e.timestamp >= next.Order.Latest():", "case false:"},
		},
	},
	{
		name: "near update: only a copy from the same grantor is replaced",
		test: coherenceTest("TestUpdateIsCheckedByHolder"),
		edits: []edit{
			{"internal/state/near/update.go", " || e.Lease.Grantor.Incarnation != grantor", ""},
		},
	},
	{
		name: "near update: an absence is not replaced",
		test: coherenceTest("TestUpdateArrivesLate"),
		edits: []edit{
			{"internal/state/near/update.go", "case e.Kind == Negative || e.Kind == Missing:", "case false:"},
		},
	},
	{
		name: "near update: a copy with tags is not replaced",
		test: nearTest("TestUpdateIsDeclined"),
		edits: []edit{
			{"internal/state/near/update.go", "case e.tagCheck.Load() != 0:", "case false:"},
		},
	},
	{
		name: "near update: a timestamp in the future is declined",
		test: coherenceTest("TestUpdateIsCheckedByHolder"),
		edits: []edit{
			{"internal/engine/coherence/update.go", "!l.local.HLC.Accepts(e.Order.Latest())", "false"},
		},
	},
	{
		name: "near update: the copy expires with the old copy",
		test: nearTest("TestUpdateExtendsNoExpiry"),
		edits: []edit{
			{
				"internal/state/near/update.go",
				"protocol.Earlier(old.expires,",
				"protocol.Earlier(now+time.Hour,",
			},
		},
	},
	{
		name: "near update: the copy expires with the new value",
		test: coherenceTest("TestUpdateExpiresWithItsValue"),
		edits: []edit{
			{"internal/state/near/update.go", "AllowForDrift(next.Expires,", "AllowForDrift(0,"},
		},
	},
	{
		name: "near update: a TTL needs the grantor's clock",
		test: coherenceTest("TestUpdateNeedsGrantorClock"),
		edits: []edit{
			{"internal/engine/coherence/update.go", "e.Expires == 0 || t.KnowsSenderClock()", "true"},
		},
	},
	{
		name: "near update: unread updates are declined",
		test: coherenceTest("TestUpdateIsDeclinedIfUnread"),
		edits: []edit{
			{"internal/state/near/update.go", "return e.unreadUpdates() < maxUnreadUpdates", "return true"},
		},
	},
	{
		name: "near update: a decoded value replaces only its own encoding",
		test: nearTest("TestOvertakenDecode"),
		edits: []edit{
			{
				"internal/state/near/update.go",
				"b.ways[way].Load() == e {",
				"o := b.ways[way].Load(); o != nil && o.hash == e.hash {",
			},
		},
	},
	{
		name: "near update: an unusable value is dropped",
		test: coherenceTest("TestUpdateCannotBeDecoded"),
		edits: []edit{
			{"internal/state/near/update.go", "\t\tn.discard(e)\n", ""},
		},
	},
	{
		name: "near update: the value of another codec is not decoded",
		test: coherenceTest("TestUpdateFromOtherCodec"),
		edits: []edit{
			{
				"internal/engine/core/near.go",
				"c.decodeValue(codecID, data, v)", "c.values.decode(c.values.codecID, data, v)",
			},
		},
	},
	{
		name: "near update: a failed write drops the writer's copy",
		test: coherenceTest("TestUpdateMissesFailedWriter"),
		edits: []edit{
			{"internal/engine/core/write.go", "\t\t\tc.near.Invalidate(w.Key)\n", ""},
		},
	},
	{
		name: "near update: the writer keeps only a copy of its write",
		test: nearTest("TestInvalidateExcept"),
		edits: []edit{
			{"internal/state/near/index.go", " && e.timestamp == keep", ""},
		},
	},
}
