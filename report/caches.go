package report

import (
	"cmp"
	"math"
	"slices"
	"strings"
)

// MaxHotKeys is the maximum number of hot keys reported per cache.
const MaxHotKeys = 20

// A Total aggregates one cache's statistics across the cluster. In the embedded
// Cache, each counter is the sum over all members and each quantile is the
// maximum over all members. Each Failure is the most recent of its kind
// on any member. Each option has the value that is most common
// among the members.
type Total struct {
	Cache
	// number of members that created the cache with New
	Members    int          `json:"members"`
	Mismatches []Difference `json:"mismatches"` // options whose values differ between members
}

// A Difference describes a cache option that is set to different values on
// different members.
type Difference struct {
	Option string  `json:"option"` // field name in peercache.Options
	Values []Given `json:"values"` // distinct values, most common first
}

// A Given is one value of a cache option, together with the members that are
// configured with that value.
type Given struct {
	Value   string   `json:"value"`   // option value, formatted as text, or "unset"
	Members []string `json:"members"` // IDs of the members that use this value
}

// lifetimeOptions lists the options that count as different if only some members set them.
// The lifetime of a value would then depend on the member that has stored it.
var lifetimeOptions = []string{"TTL", "IdleTTL", "NegativeTTL", "StaleIfError", "SourceLag"}

const unset = "unset"

// Sum aggregates the members' cache statistics and returns one Total per cache,
// sorted by name. Members that did not respond are skipped.
func Sum(members []Member) []Total {
	byName := make(map[string]*Total)
	options := make(map[string]map[string][]Given) // keyed by cache name, then option name
	for _, m := range members {
		if m.Node == nil {
			continue
		}
		for i := range m.Node.Caches {
			c := &m.Node.Caches[i]
			t := byName[c.Name]
			if t == nil {
				t = &Total{Name: c.Name, Hot: []Key{}, Mismatches: []Difference{}}
				byName[c.Name] = t
				options[c.Name] = make(map[string][]Given)
			}
			t.add(c)
			if c.Options == nil {
				continue
			}
			t.Members++
			for option, value := range c.Options {
				options[c.Name][option] = addValue(options[c.Name][option], value, m.ID)
			}
			for _, option := range lifetimeOptions {
				if _, isSet := c.Options[option]; !isSet {
					options[c.Name][option] = addValue(options[c.Name][option], unset, m.ID)
				}
			}
		}
	}
	totals := make([]Total, 0, len(byName))
	for name, t := range byName {
		t.mergeOptions(options[name])
		slices.SortFunc(t.Hot, func(a, b Key) int {
			return cmp.Or(cmp.Compare(b.PerSecond, a.PerSecond), cmp.Compare(a.Hash, b.Hash))
		})
		t.Hot = t.Hot[:min(len(t.Hot), MaxHotKeys)]
		totals = append(totals, *t)
	}
	slices.SortFunc(totals, func(a, b Total) int { return strings.Compare(a.Name, b.Name) })
	return totals
}

// addValue records that a member has configured the given option value, and
// returns the updated list.
func addValue(given []Given, value, member string) []Given {
	for i := range given {
		if given[i].Value == value {
			given[i].Members = append(given[i].Members, member)
			return given
		}
	}
	return append(given, Given{value, []string{member}})
}

// mergeOptions sets each option in t.Options to the value that is most common
// among the members that set it. Options that differ between members are recorded in
// t.Mismatches.
func (t *Total) mergeOptions(options map[string][]Given) {
	if t.Members == 0 {
		return
	}
	t.Options = make(map[string]string, len(options))
	for option, given := range options {
		slices.SortStableFunc(given, func(a, b Given) int { return len(b.Members) - len(a.Members) })
		if i := slices.IndexFunc(given, func(g Given) bool { return g.Value != unset }); i >= 0 {
			t.Options[option] = given[i].Value
		}
		if len(given) > 1 {
			t.Mismatches = append(t.Mismatches, Difference{option, given})
		}
	}
	slices.SortFunc(t.Mismatches, func(a, b Difference) int { return strings.Compare(a.Option, b.Option) })
}

// add adds one member's statistics for the cache to t.
func (t *Total) add(c *Cache) {
	t.Linearizable = t.Linearizable || c.Linearizable
	t.Compresses = t.Compresses || c.Compresses
	t.Keys += c.Keys
	t.Entries += c.Entries
	t.Bytes += c.Bytes
	t.NearEntries += c.NearEntries
	t.NearBytes += c.NearBytes
	t.NearInvalidations += c.NearInvalidations
	t.LeaseRenewals += c.LeaseRenewals
	t.LeaseWaits += c.LeaseWaits
	t.LastStaleHit = moreRecent(t.LastStaleHit, c.LastStaleHit)
	t.LastRefreshError = moreRecent(t.LastRefreshError, c.LastRefreshError)
	t.LastLoadPause = moreRecent(t.LastLoadPause, c.LastLoadPause)
	t.LastEncodeError = moreRecent(t.LastEncodeError, c.LastEncodeError)
	t.LastDecodeError = moreRecent(t.LastDecodeError, c.LastDecodeError)
	t.LastTooLarge = moreRecent(t.LastTooLarge, c.LastTooLarge)
	t.Sets += c.Sets
	t.Reads.add(&c.Reads)
	t.Loads.add(&c.Loads)
	t.Gone.Evicted += c.Gone.Evicted
	t.Gone.EvictedEarly += c.Gone.EvictedEarly
	t.Gone.EvictingEarly = t.Gone.EvictingEarly || c.Gone.EvictingEarly
	t.Gone.Expired += c.Gone.Expired
	t.Gone.EvictedAgeMs = max(t.Gone.EvictedAgeMs, c.Gone.EvictedAgeMs)
	for _, k := range c.Hot {
		if i := slices.IndexFunc(t.Hot, func(o Key) bool { return o.Hash == k.Hash }); i >= 0 {
			t.Hot[i].PerSecond += k.PerSecond
			t.Hot[i].StdErr = math.Hypot(t.Hot[i].StdErr, k.StdErr)
		} else {
			t.Hot = append(t.Hot, k)
		}
	}
}

// moreRecent returns the more recent of two failures, either of which may be nil.
func moreRecent(a, b *Failure) *Failure {
	if a == nil || (b != nil && b.AgeMs < a.AgeMs) {
		return b
	}
	return a
}

func (r *Reads) add(o *Reads) {
	r.All += o.All
	r.Near += o.Near
	r.Own += o.Own
	r.Peer += o.Peer
	r.Negative += o.Negative
	r.Stale += o.Stale
	r.Load += o.Load
	r.Absent += o.Absent
	r.Canceled += o.Canceled
	r.Failed += o.Failed
	r.Served += o.Served
}

func (l *Loads) add(o *Loads) {
	l.Calls += o.Calls
	l.Coalesced += o.Coalesced
	l.Canceled += o.Canceled
	l.Failed += o.Failed
	l.Refreshes += o.Refreshes
	l.RefreshErrors += o.RefreshErrors
	l.Direct += o.Direct
	l.Pauses += o.Pauses
	l.P50Ms = max(l.P50Ms, o.P50Ms)
	l.P99Ms = max(l.P99Ms, o.P99Ms)
}
