package report

import (
	"cmp"
	"slices"
	"strings"
)

// MostHot is how many keys of a cache are told of.
const MaxHotKeys = 20

// A Total is one cache in the whole cluster: Cache has the sums over all members. Of quantiles it has
// the greatest of any member, and of options those that most members have.
type Total struct {
	Cache
	Members    int          `json:"members"` // that called New for it
	Mismatches []Difference `json:"differ"`  // options that are not the same on all of them
}

// A Difference is an option that members gave different values.
type Difference struct {
	Option string  `json:"option"` // the name of its field
	Values []Given `json:"values"` // that which most members gave first
}

// A Given is a value of an option, and the members that gave it.
type Given struct {
	Value   string   `json:"value"`   // as text
	Members []string `json:"members"` // Member.ID
}

// Sum returns the caches of all members, by name.
func Sum(members []Member) []Total {
	byName := make(map[string]*Total)
	options := make(map[string]map[string][]Given) // by cache and option
	for _, m := range members {
		if m.Node == nil {
			continue
		}
		for i := range m.Node.Caches {
			c := &m.Node.Caches[i]
			t := byName[c.Name]
			if t == nil {
				t = &Total{Cache: Cache{Name: c.Name, Hot: []Key{}}, Mismatches: []Difference{}}
				byName[c.Name], options[c.Name] = t, make(map[string][]Given)
			}
			t.add(c)
			if c.Options == nil {
				continue
			}
			t.Members++
			for option, value := range c.Options {
				options[c.Name][option] = give(options[c.Name][option], value, m.ID)
			}
		}
	}
	totals := make([]Total, 0, len(byName))
	for name, t := range byName {
		t.compare(options[name])
		slices.SortFunc(t.Hot, func(a, b Key) int { return cmp.Or(cmp.Compare(b.PerSecond, a.PerSecond), cmp.Compare(a.Hash, b.Hash)) })
		t.Hot = t.Hot[:min(len(t.Hot), MaxHotKeys)]
		totals = append(totals, *t)
	}
	slices.SortFunc(totals, func(a, b Total) int { return strings.Compare(a.Name, b.Name) })
	return totals
}

func give(given []Given, value, member string) []Given {
	for i := range given {
		if given[i].Value == value {
			given[i].Members = append(given[i].Members, member)
			return given
		}
	}
	return append(given, Given{value, []string{member}})
}

// compare sets the options, and what differs.
func (t *Total) compare(options map[string][]Given) {
	if t.Members == 0 {
		return
	}
	t.Options = make(map[string]string, len(options))
	for option, given := range options {
		slices.SortStableFunc(given, func(a, b Given) int { return len(b.Members) - len(a.Members) })
		t.Options[option] = given[0].Value
		if len(given) > 1 {
			t.Mismatches = append(t.Mismatches, Difference{option, given})
		}
	}
	slices.SortFunc(t.Mismatches, func(a, b Difference) int { return strings.Compare(a.Option, b.Option) })
}

// add adds what one member has.
func (t *Total) add(c *Cache) {
	t.Entries += c.Entries
	t.Bytes += c.Bytes
	t.NearEntries += c.NearEntries
	t.NearBytes += c.NearBytes
	t.Sets += c.Sets
	t.Reads.add(&c.Reads)
	t.Loads.add(&c.Loads)
	t.Gone.Evicted += c.Gone.Evicted
	t.Gone.Expired += c.Gone.Expired
	t.Gone.EvictedAgeMs = max(t.Gone.EvictedAgeMs, c.Gone.EvictedAgeMs)
	for _, k := range c.Hot {
		if i := slices.IndexFunc(t.Hot, func(o Key) bool { return o.Hash == k.Hash }); i >= 0 {
			t.Hot[i].PerSecond += k.PerSecond
		} else {
			t.Hot = append(t.Hot, k)
		}
	}
}

func (r *Reads) add(o *Reads) {
	r.All += o.All
	r.Near += o.Near
	r.Own += o.Own
	r.Peer += o.Peer
	r.Negative += o.Negative
	r.Load += o.Load
	r.Absent += o.Absent
	r.Failed += o.Failed
	r.Served += o.Served
}

func (l *Loads) add(o *Loads) {
	l.Calls += o.Calls
	l.Coalesced += o.Coalesced
	l.Failed += o.Failed
	l.P50Ms = max(l.P50Ms, o.P50Ms)
	l.P99Ms = max(l.P99Ms, o.P99Ms)
}
