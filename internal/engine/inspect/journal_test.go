package inspect

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/report"
)

func TestJournalKeepsLatestEvents(t *testing.T) {
	var j journal
	for i := range maxEvents + 10 {
		j.add(report.Event{Text: fmt.Sprint(i)})
		last := j.list()
		require.Equal(t, fmt.Sprint(i), last[len(last)-1].Text)
		require.Equal(t, fmt.Sprint(max(i+1-maxEvents, 0)), last[0].Text)
	}
}

func TestJournalDropsRecentDuplicates(t *testing.T) {
	var j journal
	for second := range int64(15) {
		for _, member := range []string{"a", "b"} {
			j.addUnlessRecent(report.Event{Time: time.Unix(second, 0), Kind: report.Delayed, Member: member})
		}
	}
	require.Len(t, j.list(), 4)
}

func TestMergeEvents(t *testing.T) {
	at := func(s float64, kind report.Kind, by string, shards int) report.Event {
		return report.Event{Time: time.Unix(0, int64(s*1e9)), Kind: kind, By: []string{by}, Member: "c", Shards: shards}
	}
	merged := mergeEvents([]report.Event{
		at(
			1,
			report.Lost,
			"a",
			0,
		),
		at(1, report.Promoted, "a", 10),
		at(1.2, report.Lost, "b", 0),
		at(1.2, report.Promoted, "b", 20),
		at(2, report.Synced, "a", 5),
		at(3, report.Synced, "b", 1),
		at(3, report.Synced, "a", 1),
		at(30, report.Lost, "b", 0), // This event is outside mergeWindow and is not merged.
	})
	var got []string
	for _, e := range merged {
		got = append(got, fmt.Sprint(e.Time.Unix(), " ", e.Kind, " ", e.By, " ", e.Shards))
	}
	require.Equal(t, []string{"30 lost [b] 0", "3 synced [a b] 7", "1 promoted [a b] 30", "1 lost [a b] 0"}, got)
}
