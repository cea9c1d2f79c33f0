package sim_test

// freshnessMutations lists the rules for tags, stale values, refreshes and lagging
// sources that the simulation checks under faults.
var freshnessMutations = []mutation{
	{name: "freshness: the first round of DeleteTag records a timestamp", plan: "tags-nodes", seeds: 300, edits: []edit{
		{"internal/engine/replication/tags.go", "\twr.store.Tags.Merge(d.Rows)\n", ""},
	}},
	{name: "freshness: a near copy is checked against the tag table", plan: "tags-nodes", seeds: 30, edits: []edit{
		{"internal/state/near/tags.go", "checked != 0 && checked != tableState(t)", "checked == tagsUnchecked"},
	}},
	{name: "freshness: a load in flight does not outlive a DeleteTag", plan: "tags-nodes", seeds: 100, edits: []edit{
		{"internal/engine/load/load.go", "|| (a.tagDeletedAt >= e.AsOf()", "|| (false"},
	}},
	{name: "freshness: DeleteTag spares entries with other tags", plan: "tags-nodes", seeds: 20, edits: []edit{
		{"internal/state/tagtable/tagtable.go", "return timestamp <= deletedAt", "return deletedAt >= 0"},
	}},
	{name: "freshness: a deleted value is no fallback", plan: "outage-nodes", seeds: 50, edits: []edit{
		{"internal/state/store/entry.go", "\tdefault:\n\t\treturn false", "\tdefault:\n\t\treturn acceptStale"},
	}},
	{name: "freshness: a failed load returns the fallback", plan: "outage-nodes", seeds: 20, edits: []edit{
		{"internal/engine/read/stale.go", "return isFailure &&", "return false && isFailure &&"},
	}},
	{name: "freshness: a not-found result leaves a tombstone", plan: "outage-nodes", seeds: 100, edits: []edit{
		{"internal/engine/load/fill.go", "if displaces || ", "if false && "},
	}},
	{name: "freshness: the primary backs off after a failed load", plan: "outage-nodes", seeds: 20, edits: []edit{
		{"internal/engine/load/failures.go", "case now >= end:", "case true:"},
	}},
	{name: "freshness: a load from a lagging source expires early", plan: "source-lag", seeds: 20, edits: []edit{
		{"internal/engine/load/fill.go", "loaded.SourceLag == 0", "true"},
	}},
	{name: "freshness: Refresh waits for replicas and near copies", plan: "refresh", seeds: 50, edits: []edit{
		{"internal/engine/load/load.go", "confirm && results[i].Err == nil", "confirm && false"},
	}},
}
