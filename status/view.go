package status

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/peercache/peercache/report"
)

// A view holds the template data for one rendering of the page.
type view struct {
	Now      *report.Cluster
	NodeName string   // name of the node that serves the page
	Query    string   // query parameters to append to the event stream URL
	Members  []member // in the same order as Now.Members
	Caches   []cache
	Ring     shards
	Found    keyLookup
}

// colours and shapes are the number of colours and the number of marker shapes
// that page.css defines. Once all colours are in use, members are also
// distinguished by shape.
const colours, shapes = 6, 3

// A member is a row of the Members table.
type member struct {
	report.Member
	Self          bool
	Colour, Shape int
	Up            time.Duration
	Gets          float64 // Gets, Served, In and Out are per-second rates
	Served        float64
	In, Out       float64
	Spark         spark
	now           time.Time
	last          responses
}

// A cache is a row of the Caches table.
type cache struct {
	report.Total
	Gets, LoadRate, SetRate, Evicted float64 // per-second rates
	Invalidations                    float64 // invalidations of near copies per second
	Failed                           int64
	Sources                          []source
	Spark                            spark
}

// A source is one segment of a stacked bar chart that breaks down a cache's
// reads by result.
type source struct {
	Name, Class string
	From, Part  float64 // offset and width of the segment, in percent
}

// Text returns the segment's share of all reads, formatted as a percentage.
func (s source) Text() string { return percent(s.Part) }

// A spark is the latest data point of a sparkline. The browser keeps the last
// five minutes of points for each Key.
type spark struct {
	Key   string
	Value float64
}

// A sum is a cluster-wide statistic shown in a summary tile.
type sum struct {
	spark
	Name, Text, Detail string
}

func (p *page) view(ctx context.Context, query url.Values) *view {
	l := p.sample(ctx)
	v := &view{Now: l.now, NodeName: p.node.Self().Name}
	v.setMembers(l)
	v.setCaches()
	v.Ring = v.shards()
	v.Found = keyLookup{Cache: query.Get("cache"), Key: query.Get("key"), Requested: query.Has("key")}
	if v.Found.Requested {
		v.Query = "&" + url.Values{"cache": {v.Found.Cache}, "key": {v.Found.Key}}.Encode()
		v.Found.Holders = p.node.InspectKey(ctx, v.Found.Cache, v.Found.Key)
	}
	return v
}

// Rows returns the members sorted by name.
func (v *view) Rows() []member {
	return slices.SortedStableFunc(slices.Values(v.Members), func(a, b member) int {
		return cmp.Or(naturalCompare(a.Name, b.Name), strings.Compare(a.Addr, b.Addr))
	})
}

// perSecond returns the rate at which a counter grew, or 0 if it was reset.
func perSecond(now, before int64, elapsed time.Duration) float64 {
	if elapsed <= 0 || now < before {
		return 0
	}
	return float64(now-before) / elapsed.Seconds()
}

// HasRates reports whether the member has responded twice, as rates require.
func (m member) HasRates() bool { return m.last.before.node != nil }

// rate returns the growth per second of a counter in the two responses.
func (r responses) rate(now, before int64) float64 {
	return perSecond(now, before, r.now.at.Sub(r.before.at))
}

func (v *view) setMembers(l sample) {
	for i, m := range l.now.Members {
		row := member{
			Member: m,
			Self:   m.ID == l.now.By,
			Colour: l.colours[i] % colours,
			Shape:  l.colours[i] / colours % shapes,
			Up:     l.now.Time.Sub(m.Started),
			now:    l.now.Time,
			last:   l.responses[m.ID],
		}
		if row.Self {
			v.NodeName = m.Name
		}
		if prev := memberBefore(l.before, m.ID); prev != nil && m.Seen != nil && prev.Seen != nil {
			elapsed := l.now.Time.Sub(l.before.Time)
			row.In = perSecond(m.Seen.BytesIn, prev.Seen.BytesIn, elapsed)
			row.Out = perSecond(m.Seen.BytesOut, prev.Seen.BytesOut, elapsed)
		}
		if row.HasRates() {
			now := readsOf(row.last.now.node)
			before := readsOf(row.last.before.node)
			row.Gets = row.last.rate(now.All, before.All)
			row.Served = row.last.rate(now.Served, before.Served)
		}
		row.Spark = spark{"m" + m.ID, row.Gets}
		v.Members = append(v.Members, row)
	}
}

func memberBefore(c *report.Cluster, id string) *report.Member {
	if i := slices.IndexFunc(c.Members, func(m report.Member) bool { return m.ID == id }); i >= 0 {
		return &c.Members[i]
	}
	return nil
}

// readsOf returns the All and Served read counters, summed over a member's
// caches.
func readsOf(n *report.Node) (all report.Reads) {
	for _, c := range n.Caches {
		all.All += c.Reads.All
		all.Served += c.Reads.Served
	}
	return all
}

// StateText returns the label for the member's State column.
func (m member) StateText() string {
	switch {
	case m.Overload == report.HandingOff:
		return "handing off"
	case m.Overload == report.SteppedAside:
		return "stepped aside"
	case m.Overload != "" && m.Overload != report.Lagging:
		return "overloaded"
	case m.Absent != "" && m.Absent != report.Older:
		return "no response"
	case m.Seen != nil && m.Seen.Silent:
		return "unresponsive"
	case m.Seen != nil && m.Seen.Via != "":
		return "via " + m.Seen.Via
	}
	return m.State
}

// StateClass returns the CSS class for the label returned by StateText.
func (m member) StateClass() string {
	switch text := m.StateText(); text {
	case "active", "joining", "leaving":
		return text
	}
	return "bad"
}

// Synced returns the percentage of the member's shards that are synced,
// formatted for display.
func (m member) Synced() string {
	if m.Node.Shards.Owned == 0 {
		return "–"
	}
	return percent(100 * float64(m.Node.Shards.Owned-len(m.Node.Shards.Missing)) / float64(m.Node.Shards.Owned))
}

// MemoryPercent returns the member's memory usage as a percentage of its limit.
func (m member) MemoryPercent() float64 {
	return part(float64(m.Node.Memory.Bytes), float64(m.Node.Memory.MaxBytes))
}

// LatencyTitle returns the tooltip for the RTT column.
func (m member) LatencyTitle() string {
	if m.Seen.P99Ms == 0 {
		return "Smoothed round-trip time"
	}
	return "Median (p50) and 99th percentile (p99) since startup; recent average: " + milliseconds(m.Seen.LatencyMs)
}

// LastSeen returns the formatted time since data was last received from the
// member.
func (m member) LastSeen() string {
	if m.Seen.LastHeard.IsZero() {
		return "–"
	}
	return fmt.Sprintf("%.1f s ago", max(m.now.Sub(m.Seen.LastHeard), 0).Seconds())
}

func (v *view) setCaches() {
	latest := make([]report.Member, len(v.Members))
	for i, m := range v.Members {
		latest[i] = report.Member{ID: m.ID, Node: m.last.now.node}
	}
	for _, t := range report.Sum(latest) {
		row := cache{Total: t, Failed: t.Reads.Failed + t.Loads.Failed}
		for _, m := range v.Members {
			now := cacheOf(m.last.now.node, t.Name)
			prev := cacheOf(m.last.before.node, t.Name)
			if now != nil && prev != nil {
				row.Gets += m.last.rate(now.Reads.All, prev.Reads.All)
				row.LoadRate += m.last.rate(now.Loads.Calls, prev.Loads.Calls)
				row.SetRate += m.last.rate(now.Sets, prev.Sets)
				row.Invalidations += m.last.rate(now.NearInvalidations, prev.NearInvalidations)
				row.Evicted += m.last.rate(now.Gone.Evicted, prev.Gone.Evicted)
			}
		}
		row.Sources = sources(t.Reads)
		row.Spark = spark{"c" + t.Name, row.Gets}
		v.Caches = append(v.Caches, row)
	}
}

// cacheOf returns n's statistics for the named cache, or nil if there are none.
func cacheOf(n *report.Node, name string) *report.Cache {
	if n == nil {
		return nil
	}
	if i := slices.IndexFunc(n.Caches, func(c report.Cache) bool { return c.Name == name }); i >= 0 {
		return &n.Caches[i]
	}
	return nil
}

// sources breaks down the reads by result, from the fastest kind of result to the
// slowest. Errors, and results that never occurred, are omitted.
func sources(r report.Reads) (list []source) {
	from := 0.0
	all := r.All - r.Failed
	for _, s := range []struct {
		name, label string
		count       int64
	}{
		{"near", "near", r.Near},
		{"own", "store", r.Own},
		{"peer", "peer", r.Peer},
		{"negative", "negative", r.Negative},
		{"load", "loaded", r.Load},
		{"stale", "stale", r.Stale},
		{"absent", "miss", r.Absent},
		{"canceled", "canceled", r.Canceled},
	} {
		if s.count > 0 {
			p := 100 * float64(s.count) / float64(all)
			list = append(list, source{Name: s.label, Class: s.name, From: round(from), Part: round(p)})
			from += p
		}
	}
	return list
}

// LocalShare returns the formatted percentage of the cache's reads that were
// served from the reader's own memory.
func (c cache) LocalShare() string {
	if c.Reads.All == 0 {
		return "–"
	}
	return percent(100 * c.Reads.LocalShare())
}

// LeaseWaitsText returns the formatted number of near-copy lease waits, or "" if there
// were none.
func (c cache) LeaseWaitsText() string {
	if c.LeaseWaits == 0 {
		return ""
	}
	return plural(int(c.LeaseWaits), "lease wait")
}

// StaleHitsText returns the formatted number of stale hits, or "" if there were
// none.
func (c cache) StaleHitsText() string {
	if c.Reads.Stale == 0 {
		return ""
	}
	return count(c.Reads.Stale) + " stale"
}

// OptionList returns a cache's options as sorted "name value" strings. If only
// some members set an option, as is usual for DisableNearLeases, the string
// names or counts those members.
func (v *view) OptionList(c cache) (given []string) {
	for option, value := range c.Options {
		var setBy []string
		for i := range v.Members {
			if own := cacheOf(v.Members[i].last.now.node, c.Name); own != nil && own.Options[option] != "" {
				setBy = append(setBy, v.Members[i].Name)
			}
		}
		switch {
		case len(setBy) == c.Members:
		case len(setBy) <= 2:
			value += " on " + strings.Join(setBy, ", ")
		default:
			value += " on " + plural(len(setBy), "member")
		}
		given = append(given, option+" "+value)
	}
	slices.Sort(given)
	return given
}

// Hot reports whether any cache has hot keys.
func (v *view) Hot() bool {
	return slices.ContainsFunc(v.Caches, func(c cache) bool { return len(c.Total.Hot) > 0 })
}

// Title returns the page title, which shows the most severe problem or "OK".
func (v *view) Title() string {
	if len(v.Now.Problems) == 0 {
		return "peercache: OK"
	}
	return fmt.Sprintf("peercache: %s", v.Now.Problems[0].What)
}

// HealthySummary returns the message that is shown when the cluster has no
// problems.
func (v *view) HealthySummary() string {
	return fmt.Sprintf("%s, routing tables consistent, all shards synced.", plural(len(v.Members), "member"))
}

// Sums returns the cluster-wide statistics for the summary tiles.
func (v *view) Sums() []sum {
	var gets, loads, evicted, invalidations float64
	var hitCount, localCount, all, keys, bytes, limit int64
	for _, c := range v.Caches {
		gets += c.Gets
		loads += c.LoadRate
		evicted += c.Evicted
		hitCount += c.Reads.Near + c.Reads.Own + c.Reads.Peer + c.Reads.Negative
		localCount += c.Reads.Near + c.Reads.Own
		invalidations += c.Invalidations
		all += c.Reads.All
		keys += c.Keys
	}
	for _, m := range v.Members {
		if n := m.last.now.node; n != nil {
			bytes += n.Memory.Bytes
			limit += n.Memory.MaxBytes
		}
	}
	hits := part(float64(hitCount), float64(all))
	local := part(float64(localCount), float64(all))
	memoryDetail := "of " + size(float64(limit)) + ", " + count(keys) + " keys"
	return []sum{
		{spark{"gets", gets}, "Gets", rate(gets) + "/s", ""},
		{spark{"hits", hits}, "Hit ratio", percent(hits), "since startup"},
		{spark{"local", local}, "Local share", percent(local), rate(invalidations) + " invalidations/s"},
		{spark{"loads", loads}, "Loads", rate(loads) + "/s", ""},
		{spark{"evicted", evicted}, "Evictions", rate(evicted) + "/s", ""},
		{spark{"bytes", float64(bytes)}, "Memory", size(float64(bytes)), memoryDetail},
	}
}

// Names returns the comma-separated names of the members with the given IDs.
func (v *view) Names(ids []string) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = id
		if id == v.Now.By {
			names[i] = v.NodeName
		}
		for _, m := range v.Members {
			if m.ID == id {
				names[i] = m.Name
			}
		}
	}
	return strings.Join(names, ", ")
}

// ReportedBy returns a label that names or counts the members that reported e.
func (v *view) ReportedBy(e report.Event) string {
	if len(e.By) <= 2 {
		return "reported by " + v.Names(e.By)
	}
	return fmt.Sprintf("reported by %d members", len(e.By))
}

// A keyLookup holds the input and the result of the key lookup form.
type keyLookup struct {
	Requested  bool
	Cache, Key string
	Holders    []report.Holder
}

// latest returns the newest version stored by any member. Version strings sort
// in version order.
func (f *keyLookup) latest() (latest string) {
	for _, h := range f.Holders {
		latest = max(latest, h.Version)
	}
	return latest
}

// IsOutdated reports whether the member responded with a version other than the
// newest.
func (f keyLookup) IsOutdated(h report.Holder) bool {
	return h.Absent == "" && h.Version != f.latest()
}

// Summary returns a sentence that states whether the key's replicas are
// consistent.
func (f keyLookup) Summary() string {
	latest := f.latest()
	behind := 0
	for _, h := range f.Holders {
		if f.IsOutdated(h) {
			behind++
		}
	}
	switch {
	case latest == "":
		return "Key not found on any member."
	case behind > 0:
		return fmt.Sprintf("%s an older version. Either a write is in flight, "+
			"or repair will update the key within seconds.",
			plural(behind, "member has", "members have"))
	}
	return "All responding members have the same version."
}

// shards holds the data for the shard map and the balance table below it.
type shards struct {
	Areas                       []area
	Missing                     int // number of shards still syncing on at least one owner
	Largest                     string
	Primaries, Copies, Requests string
}

// An area is the part of the shard map that shows the shards for which one
// member is the primary. Full is the SVG path that draws the synced shards, and
// Hollow draws the shards that are still syncing.
type area struct {
	member
	Full, Hollow string
}

func (v *view) shards() (s shards) {
	missing := make(map[int]bool)
	for _, m := range v.Members {
		if m.Node != nil {
			for _, shard := range m.Node.Shards.Missing {
				missing[shard] = true
			}
		}
	}
	s.Missing = len(missing)
	full := make([]strings.Builder, len(v.Members))
	hollow := make([]strings.Builder, len(v.Members))
	primaries := make([]float64, len(v.Members))
	copies := make([]float64, len(v.Members))
	for shard, owners := range v.Now.Shards {
		for i, o := range owners {
			copies[o]++
			if i > 0 {
				continue
			}
			primaries[o]++
			x := shard % 64
			y := shard / 64
			if missing[shard] {
				fmt.Fprintf(&hollow[o], "M%d.2 %dm0-.3h.6v.6h-.6z", x, y)
			} else {
				fmt.Fprintf(&full[o], "M%d %dh1", x, y)
			}
		}
	}
	var served, primaryCounts, all []float64 // one element per member that owns shards
	for i, m := range v.Members {
		if copies[i] == 0 {
			continue
		}
		primaryCounts = append(primaryCounts, primaries[i])
		all = append(all, copies[i])
		if m.HasRates() {
			served = append(served, m.Served)
		}
		if copies[i] == slices.Max(copies) {
			s.Largest = m.Name
		}
		s.Areas = append(s.Areas, area{m, full[i].String(), hollow[i].String()})
	}
	slices.SortStableFunc(s.Areas, func(a, b area) int { return naturalCompare(a.Name, b.Name) })
	s.Primaries = maxOverMean(primaryCounts)
	s.Copies = maxOverMean(all)
	s.Requests = maxOverMean(served)
	return s
}

// maxOverMean returns the formatted ratio of the largest value to the mean.
func maxOverMean(all []float64) string {
	largest := 0.0
	sum := 0.0
	for _, n := range all {
		largest = max(largest, n)
		sum += n
	}
	if sum == 0 {
		return "–"
	}
	return fmt.Sprintf("%.2f ×", largest*float64(len(all))/sum)
}

func round(f float64) float64 { return math.Round(10*f) / 10 }

// part returns the first argument as a percentage of the second, capped at 100
// and rounded to one decimal place.
func part(some, all float64) float64 {
	if all <= 0 {
		return 0
	}
	return round(min(100*some/all, 100))
}
