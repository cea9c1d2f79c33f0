package main

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/report"
)

func TestPrintCaches(t *testing.T) {
	// at returns a report with one member for each of the caches.
	at := func(second int64, caches ...report.Cache) *report.Cluster {
		r := &report.Cluster{Time: time.Unix(second, 0)}
		for i, c := range caches {
			c.Name = "users"
			node := &report.Node{Caches: []report.Cache{c}}
			r.Members = append(r.Members, report.Member{ID: string(rune('a' + i)), Node: node})
		}
		r.Caches = report.Sum(r.Members)
		return r
	}
	before := at(0, report.Cache{Reads: report.Reads{All: 100, Near: 50}, NearInvalidations: 10})
	// The second member is missing from the first report, so its counters do
	// not affect the rates.
	now := at(2,
		report.Cache{Keys: 7, Entries: 20, Reads: report.Reads{All: 300, Near: 200, Own: 60}, NearInvalidations: 30},
		report.Cache{Reads: report.Reads{All: 100, Own: 100}, NearInvalidations: 1000, LeaseWaits: 2})

	var out strings.Builder
	printCaches(&out, before, nil)
	printCaches(&out, now, before)
	outage := report.Cache{Reads: report.Reads{All: 9, Stale: 9}, Loads: report.Loads{Refreshes: 4, RefreshErrors: 3}}
	printCaches(&out, at(0, outage, outage), nil)
	require.Equal(t, `
CACHE  KEYS  GETS/S  LOCAL SHARE  INVALIDATIONS/S
users  0     -       50.0%        -

CACHE  KEYS  GETS/S  LOCAL SHARE  INVALIDATIONS/S  LEASE WAITS
users  7     100     90.0%        10               2

CACHE  KEYS  GETS/S  LOCAL SHARE  INVALIDATIONS/S  STALE HITS  REFRESHES  REFRESH ERRORS
users  0     -       0.0%         -                18          8          6
`, out.String())
}
