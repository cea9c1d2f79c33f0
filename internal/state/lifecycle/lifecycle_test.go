package lifecycle

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

var names = [numStates]string{
	"Starting", "Joining", "Active", "HandingOff", "Abandoning", "Aside", "Returning",
	"WithShards", "Overloaded", "WithoutShards", "LeavingAside", "Gone",
}

// TestTransitions checks every cell of the table. A dot stands for an event without effect.
func TestTransitions(t *testing.T) {
	const want = `
		              Announced  Synced  Overloaded  Recalled    HandedOff  Shutdown
		Starting      Joining    Active  .           .           .          WithoutShards
		Joining       .          Active  .           .           .          WithoutShards
		Active        .          .       HandingOff  .           .          WithShards
		HandingOff    .          .       .           Abandoning  Aside      Overloaded
		Abandoning    .          Active  HandingOff  .           .          Overloaded
		Aside         .          .       .           Returning   .          LeavingAside
		Returning     .          Active  Aside       .           .          WithoutShards
		WithShards    .          .       .           .           Gone       .
		Overloaded    .          .       .           .           Gone       .
		WithoutShards .          .       .           .           Gone       .
		LeavingAside  .          .       .           .           Gone       .
		Gone          .          .       .           .           .          .`
	rows := strings.Split(want, "\n")[2:]
	require.Len(t, rows, int(numStates))
	for s := range numStates {
		got := []string{names[s]}
		for e := range numEvents {
			if next := s.After(e); next == s {
				got = append(got, ".")
			} else {
				got = append(got, names[next])
			}
		}
		assert.Equal(t, strings.Fields(rows[s]), got)
	}
}

// tablesOf reports whether a peer lists a member with the state s in its current table and in
// its target table.
func tablesOf(t *testing.T, s State) (current, target bool) {
	meta := protocol.NodeMeta{
		Addr: "a", Incarnation: 1, Weight: 1, ReplicationFactor: 2, Algorithm: ring.Algorithm,
	}
	s.Describe(&meta)
	received, err := protocol.DecodeNodeMeta(1, meta.Encode(), func(string) error { return nil })
	require.NoError(t, err)
	v := cluster.Next([]protocol.NodeMeta{received}, nil, time.Time{}, time.Second)
	return len(v.Current.Members) > 0, len(v.Target.Members) > 0
}

func TestGossipedFields(t *testing.T) {
	want := [numStates]string{
		Starting:             "joining, current false, target true",
		Joining:              "joining, current false, target true",
		Active:               "active, current true, target true",
		HandingOff:           "active, current true, target false, overloaded",
		Abandoning:           "active, current true, target false, overloaded",
		Aside:                "active, current false, target false, overloaded",
		Returning:            "joining, current false, target true, in service",
		LeavingWithShards:    "leaving, current true, target false",
		LeavingOverloaded:    "leaving, current true, target false, overloaded",
		LeavingWithoutShards: "leaving, current false, target false",
		LeavingAside:         "leaving, current false, target false, overloaded",
		Gone:                 "leaving, current false, target false",
	}
	for s := range numStates {
		var meta protocol.NodeMeta
		s.Describe(&meta)
		current, target := tablesOf(t, s)
		got := fmt.Sprintf("%v, current %v, target %v", meta.State, current, target)
		if meta.GivesUpShards() {
			got += ", overloaded"
		}
		if meta.Returning {
			got += ", in service"
		}
		assert.Equal(t, want[s], got, names[s])
	}
}

// A member enters the current table only after a sync, and leaves it only after a handoff.
func TestOwnershipChangesOnlyWithTransfers(t *testing.T) {
	for s := range numStates {
		before, _ := tablesOf(t, s)
		for e := range numEvents {
			after, _ := tablesOf(t, s.After(e))
			assert.False(t, after && !before && e != Synced, "%s gains shards with event %d", names[s], e)
			assert.False(t, before && !after && e != HandedOff, "%s loses shards with event %d", names[s], e)
		}
	}
}
