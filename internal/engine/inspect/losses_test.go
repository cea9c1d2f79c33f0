package inspect

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

// viewOf returns a view with one copy of each shard. Each word of members is a letter that
// names a member, followed by "+" if the member is joining, or by "-" if it is leaving.
func viewOf(members string) *cluster.View { return viewWithCopies(1, members) }

func viewWithCopies(copies int, members string) *cluster.View {
	states := map[string]ring.State{"": ring.Active, "+": ring.Joining, "-": ring.Leaving}
	var metas []protocol.NodeMeta
	for word := range strings.FieldsSeq(members) {
		m := protocol.NodeMeta{
			Incarnation: uint64(word[0]), Addr: word[:1], Weight: 1, State: states[word[1:]],
			Algorithm: ring.Algorithm, ReplicationFactor: copies,
		}
		metas = append(metas, m)
	}
	return cluster.Next(metas, nil, time.Time{}, 0)
}

// Each case follows one shard that the members prefer in alphabetical order.
func TestLossTracker(t *testing.T) {
	shard := 0
	all := viewOf("a b c")
	withoutA := viewOf("b c")
	for all.Primary(shard) != 'a' || withoutA.Primary(shard) != 'b' {
		shard++
	}

	for name, tt := range map[string]struct {
		self  uint64
		views []string // or the event "synced" on self
		lost  bool
	}{
		"the owner crashes":                      {'c', []string{"b c", "c"}, true},
		"the owner is killed during its handoff": {'c', []string{"b c", "b- c", "c"}, true},
		"the owner completes its handoff":        {'c', []string{"b c", "b- c", "synced", "c"}, false},

		"a joining member has the copy":      {'c', []string{"a+ b c", "a+ b- c", "a+ c"}, false},
		"that joining member crashes":        {'c', []string{"a+ b c", "a+ b- c", "a+ c", "c"}, true},
		"both crash at once":                 {'c', []string{"a+ b c", "c"}, true},
		"a join is aborted before the crash": {'c', []string{"a+ b c", "b c", "c"}, true},

		"a crash is left to the joining member": {'c', []string{"a+ b c", "a+ c"}, false},
		"the joining member has no copy":        {'a', []string{"a+", "a+ b c", "a+ c"}, true},
		"the joining member has a copy":         {'a', []string{"a+", "a+ b c", "synced", "a+ c"}, false},

		"a member joins as the owner crashes": {'c', []string{"b c", "a+ c"}, true},
		"a member joins after the handoff":    {'a', []string{"a+", "a+ b- c", "a+ c"}, false},
		"it discovers the leaving owner late": {'a', []string{"a+", "a+ c", "a+ b- c", "a+ c"}, false},
		"the owner had no successor":          {'a', []string{"a+", "a+ b-", "a+"}, true},

		"the successor leaves too":    {'c', []string{"a- b c", "a- b- c", "b- c"}, false},
		"both leaving members vanish": {'c', []string{"a- b c", "a- b- c", "b- c", "c"}, true},
	} {
		t.Run(name, func(t *testing.T) {
			var tracker lossTracker
			before := viewOf(tt.views[0])
			hasCopy := before.Owns(tt.self, shard)
			for _, step := range tt.views[1:] {
				if step == "synced" {
					hasCopy = true
					continue
				}
				after := viewOf(step)
				tracker.observe(before, after, tt.self, func(int) bool { return hasCopy })
				before = after
			}
			_, lost := tracker.lost[shard]
			require.Equal(t, tt.lost, lost)
		})
	}
}

// Both owners of some shards crash while a member joins. Each survivor sees the two crashes
// either at once or one after the other.
func TestLostShardIsCountedOnce(t *testing.T) {
	start := viewWithCopies(2, "a+ b c d e")
	end := viewWithCopies(2, "a+ d e")
	want := 0
	for shard := range ring.Shards {
		if start.Owns('b', shard) && start.Owns('c', shard) {
			want++
		}
	}
	count := func(self uint64, views []*cluster.View) int {
		var tracker lossTracker
		before := viewWithCopies(2, "b c d e")
		if self == 'a' {
			before = viewWithCopies(2, "a+")
		}
		for _, after := range views {
			tracker.observe(before, after, self, func(shard int) bool { return start.Owns(self, shard) })
			before = after
		}
		return len(tracker.lost)
	}
	histories := [][]*cluster.View{{start, end}, {start, viewWithCopies(2, "a+ c d e"), end}}
	for _, joiner := range histories {
		for _, others := range histories {
			require.Equal(t, want, count('a', joiner)+count('d', others)+count('e', others))
		}
	}
}
