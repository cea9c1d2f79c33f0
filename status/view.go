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

// A view is what the page shows, at one moment.
type view struct {
	Now     *report.Cluster
	Asker   string   // the name of the node that asked
	Query   string   // of the address, for the live stream
	Members []member // as in Now
	Caches  []cache
	Ring    shards
	Found   found

	seconds float64 // between the two looks
}

// colours is how many there are; beyond them members differ in shape, too.
const colours, shapes = 6, 3

// A member is a row of the table.
type member struct {
	report.Member
	Self          bool
	Colour, Shape int
	Up            time.Duration
	Gets          float64 // all below: per second
	Served        float64
	In, Out       float64
	Spark         spark
	now           time.Time
}

// A cache is a row of the table.
type cache struct {
	report.Total
	Gets, LoadRate, SetRate, Evicted float64 // per second
	Failed                           int64
	Sources                          []source
	Spark                            spark
}

// A source is where a part of all answers came from.
type source struct {
	Name, Class string
	From, Part  float64 // percent
}

// Text returns the part.
func (s source) Text() string { return percent(s.Part) }

// A spark is a line of the last five minutes. The browser keeps it.
type spark struct {
	Key   string
	Value float64
}

// A sum is a number of the whole cluster.
type sum struct {
	spark
	Name, Text, More string
}

func (p *page) view(ctx context.Context, query url.Values) *view {
	l := p.look(ctx)
	v := &view{Now: l.now, Asker: p.node.Self().Name, seconds: l.now.Time.Sub(l.before.Time).Seconds()}
	v.setMembers(l)
	v.setCaches(l)
	v.Ring = v.shards()
	if v.Found = (found{Cache: query.Get("cache"), Key: query.Get("key"), Asked: query.Has("key")}); v.Found.Asked {
		v.Query = "&" + url.Values{"cache": {v.Found.Cache}, "key": {v.Found.Key}}.Encode()
		v.Found.Holders = p.node.InspectKey(ctx, v.Found.Cache, v.Found.Key)
	}
	return v
}

// Rows are the members by name.
func (v *view) Rows() []member {
	return slices.SortedStableFunc(slices.Values(v.Members), func(a, b member) int {
		return cmp.Or(natural(a.Name, b.Name), strings.Compare(a.Addr, b.Addr))
	})
}

// perSecond is how fast a counter grows. One that is less than before began anew.
func (v *view) perSecond(now, before int64) float64 {
	if v.seconds <= 0 || now < before {
		return 0
	}
	return float64(now-before) / v.seconds
}

func (v *view) setMembers(l look) {
	for i, m := range l.now.Members {
		row := member{Member: m, Self: m.ID == l.now.By, Colour: l.colours[i] % colours, Shape: l.colours[i] / colours % shapes, Up: l.now.Time.Sub(m.Started), now: l.now.Time}
		if was := memberBefore(l.before, m.ID); was != nil {
			if m.Seen != nil && was.Seen != nil {
				row.In, row.Out = v.perSecond(m.Seen.BytesIn, was.Seen.BytesIn), v.perSecond(m.Seen.BytesOut, was.Seen.BytesOut)
			}
			if m.Node != nil && was.Node != nil {
				now, before := readsOf(m.Node), readsOf(was.Node)
				row.Gets, row.Served = v.perSecond(now.All, before.All), v.perSecond(now.Served, before.Served)
			}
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

// readsOf sums the reads of all caches of a member.
func readsOf(n *report.Node) (all report.Reads) {
	for _, c := range n.Caches {
		all.All += c.Reads.All
		all.Served += c.Reads.Served
	}
	return all
}

// StateText says how a member is.
func (m member) StateText() string {
	switch {
	case m.Absent != "" && m.Absent != report.Older:
		return "no answer"
	case m.Seen != nil && m.Seen.Silent:
		return "silent"
	case m.Seen != nil && m.Seen.Via != "":
		return "through " + m.Seen.Via
	}
	return m.State
}

// StateClass is how StateText looks.
func (m member) StateClass() string {
	switch text := m.StateText(); text {
	case "active", "joining", "leaving":
		return text
	}
	return "bad"
}

// Filled says which part of its shards has arrived.
func (m member) Filled() string {
	if m.Node.Shards.Owned == 0 {
		return "–"
	}
	return percent(100 * float64(m.Node.Shards.Owned-len(m.Node.Shards.Missing)) / float64(m.Node.Shards.Owned))
}

// MemoryPart is the part of its bound, percent.
func (m member) MemoryPart() float64 {
	return part(float64(m.Node.Memory.Bytes), float64(m.Node.Memory.MaxBytes))
}

// Latency is the time of requests to a member.
func (m member) Latency() string {
	if m.Seen.P99Ms == 0 {
		return milliseconds(m.Seen.LatencyMs)
	}
	return times(m.Seen.P50Ms, m.Seen.P99Ms)
}

// LatencyTitle explains Latency.
func (m member) LatencyTitle() string {
	if m.Seen.P99Ms == 0 {
		return "smoothed"
	}
	return "half of all requests take no longer, and 99 of 100; of late " + milliseconds(m.Seen.LatencyMs)
}

// Heard says for how long nothing has come from a member.
func (m member) Heard() string {
	if m.Seen.LastHeard.IsZero() {
		return "–"
	}
	return fmt.Sprintf("%.1f s ago", max(m.now.Sub(m.Seen.LastHeard), 0).Seconds())
}

func (v *view) setCaches(l look) {
	for _, t := range l.now.Caches {
		row := cache{Total: t, Failed: t.Reads.Failed + t.Loads.Failed}
		for i := range v.Members { // each by itself: one may not have answered now or before
			if now, was := cacheOf(&v.Members[i].Member, t.Name), cacheOf(memberBefore(l.before, v.Members[i].ID), t.Name); now != nil && was != nil {
				row.Gets += v.perSecond(now.Reads.All, was.Reads.All)
				row.LoadRate += v.perSecond(now.Loads.Calls, was.Loads.Calls)
				row.SetRate += v.perSecond(now.Sets, was.Sets)
				row.Evicted += v.perSecond(now.Gone.Evicted, was.Gone.Evicted)
			}
		}
		row.Sources = sources(t.Reads)
		row.Spark = spark{"c" + t.Name, row.Gets}
		v.Caches = append(v.Caches, row)
	}
}

// cacheOf returns what a member says of a cache; nil: nothing.
func cacheOf(m *report.Member, name string) *report.Cache {
	if m == nil || m.Node == nil {
		return nil
	}
	if i := slices.IndexFunc(m.Node.Caches, func(c report.Cache) bool { return c.Name == name }); i >= 0 {
		return &m.Node.Caches[i]
	}
	return nil
}

// sources are those that gave answers, by the time that they take.
func sources(r report.Reads) (list []source) {
	from := 0.0
	all := r.All - r.Failed
	for _, s := range []struct {
		name  string
		count int64
	}{{"near", r.Near}, {"own", r.Own}, {"peer", r.Peer}, {"negative", r.Negative}, {"load", r.Load}, {"absent", r.Absent}} {
		if s.count > 0 {
			p := 100 * float64(s.count) / float64(all)
			list = append(list, source{Name: s.name, Class: s.name, From: round(from), Part: round(p)})
			from += p
		}
	}
	return list
}

// Given lists the options that are set.
func (c cache) Given() (given []string) {
	for option, value := range c.Options {
		given = append(given, option+" "+value)
	}
	slices.Sort(given)
	return given
}

// Hot reports whether there are hot keys.
func (v *view) Hot() bool {
	return slices.ContainsFunc(v.Caches, func(c cache) bool { return len(c.Total.Hot) > 0 })
}

// Title is that of the window: it tells in which state the cluster is.
func (v *view) Title() string {
	if len(v.Now.Problems) == 0 {
		return "peercache: OK"
	}
	return fmt.Sprintf("peercache: %s", v.Now.Problems[0].What)
}

// Well says of what all is well.
func (v *view) Well() string {
	return fmt.Sprintf("%s see the same cluster and hold all that they should.", plural(len(v.Members), "member"))
}

// Sums are the numbers of the whole cluster.
func (v *view) Sums() []sum {
	var gets, loads, evicted float64
	var held, all, entries, bytes, most int64
	for _, c := range v.Caches {
		gets, loads, evicted = gets+c.Gets, loads+c.LoadRate, evicted+c.Evicted
		held += c.Reads.Near + c.Reads.Own + c.Reads.Peer + c.Reads.Negative
		all += c.Reads.All
		entries += c.Entries
	}
	for _, m := range v.Members {
		if m.Node != nil {
			bytes, most = bytes+m.Node.Memory.Bytes, most+m.Node.Memory.MaxBytes
		}
	}
	hits := part(float64(held), float64(all))
	return []sum{
		{spark{"gets", gets}, "Gets", rate(gets) + "/s", ""},
		{spark{"hits", hits}, "Hits", percent(hits), "since the start"},
		{spark{"loads", loads}, "Loads", rate(loads) + "/s", ""},
		{spark{"evicted", evicted}, "Evictions", rate(evicted) + "/s", ""},
		{spark{"bytes", float64(bytes)}, "Memory", size(float64(bytes)), "of " + size(float64(most)) + ", " + count(entries) + " entries"},
	}
}

// Names lists members by name.
func (v *view) Names(ids []string) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = id
		if id == v.Now.By {
			names[i] = v.Asker
		}
		for _, m := range v.Members {
			if m.ID == id {
				names[i] = m.Name
			}
		}
	}
	return strings.Join(names, ", ")
}

// Seen says who told of an event.
func (v *view) Seen(e report.Event) string {
	if len(e.By) <= 2 {
		return "told by " + v.Names(e.By)
	}
	return fmt.Sprintf("told by %d members", len(e.By))
}

// found is what members have of a key.
type found struct {
	Asked      bool
	Cache, Key string
	Holders    []report.Holder
}

// latest is the greatest version. Versions compare as their texts do.
func (f *found) latest() (latest string) {
	for _, h := range f.Holders {
		latest = max(latest, h.Version)
	}
	return latest
}

// Behind reports whether a member has another version than the latest.
func (f found) Behind(h report.Holder) bool { return h.Absent == "" && h.Version != f.latest() }

// Verdict says whether the holders of a key have the same.
func (f found) Verdict() string {
	latest := f.latest()
	behind := 0
	for _, h := range f.Holders {
		if f.Behind(h) {
			behind++
		}
	}
	switch {
	case latest == "":
		return "No member has anything of this key."
	case behind > 0:
		return fmt.Sprintf("%s not the latest version: a write is under way, or it is mended within seconds.", plural(behind, "member has", "members have"))
	}
	return "All that answered have the same."
}

// shards is the picture of all shards, and how evenly they lie.
type shards struct {
	Areas                       []area
	Missing                     int // shards of which an owner lacks something
	Most                        string
	Primaries, Copies, Requests string
}

// An area is the shards that a member is the primary of. Full and Hollow are paths.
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
	full, hollow := make([]strings.Builder, len(v.Members)), make([]strings.Builder, len(v.Members))
	primaries, copies := make([]float64, len(v.Members)), make([]float64, len(v.Members))
	for shard, owners := range v.Now.Shards {
		for i, o := range owners {
			if copies[o]++; i > 0 {
				continue
			}
			primaries[o]++
			if x, y := shard%64, shard/64; missing[shard] {
				fmt.Fprintf(&hollow[o], "M%d.2 %dm0-.3h.6v.6h-.6z", x, y)
			} else {
				fmt.Fprintf(&full[o], "M%d %dh1", x, y)
			}
		}
	}
	var served, firsts, all []float64 // of the members that own shards
	for i, m := range v.Members {
		if copies[i] == 0 {
			continue
		}
		firsts, all = append(firsts, primaries[i]), append(all, copies[i])
		if m.Node != nil {
			served = append(served, m.Served)
		}
		if copies[i] == slices.Max(copies) {
			s.Most = m.Name
		}
		s.Areas = append(s.Areas, area{m, full[i].String(), hollow[i].String()})
	}
	slices.SortStableFunc(s.Areas, func(a, b area) int { return natural(a.Name, b.Name) })
	s.Primaries, s.Copies, s.Requests = overMean(firsts), overMean(all), overMean(served)
	return s
}

// overMean is how many times the mean the greatest of some numbers is.
func overMean(all []float64) string {
	most, sum := 0.0, 0.0
	for _, n := range all {
		most, sum = max(most, n), sum+n
	}
	if sum == 0 {
		return "–"
	}
	return fmt.Sprintf("%.2f ×", most*float64(len(all))/sum)
}

func round(f float64) float64 { return math.Round(10*f) / 10 }

func part(some, all float64) float64 {
	if all <= 0 {
		return 0
	}
	return round(min(100*some/all, 100))
}
