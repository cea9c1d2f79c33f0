// Package report is what the members of a cluster say of themselves, as [peercache.Node.Report]
// gathers it and package status shows it. Its types are the schema of the status page's JSON.
//
// Names in JSON are those of the fields in small letters. Times in milliseconds end in _ms. Counters
// begin at zero with their member, and never go back.
//
// [peercache.Node.Report]: https://pkg.go.dev/github.com/peercache/peercache#Node.Report
package report

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// Schema is the version of what this package describes. Fields are added without changing it; it
// grows when one goes or means something else.
const Schema = 1

// Options say what a report may have.
type Options struct {
	Keys bool // the names of keys that are read much, and not only their hashes
}

// A Cluster is all members at one moment, as one node sees them.
type Cluster struct {
	Schema   int       `json:"schema"`   // the constant Schema of the version that made it
	Time     time.Time `json:"time"`     // by the clock of the node that asked
	By       string    `json:"by"`       // Member.ID of that node; a client is none of Members
	Digest   string    `json:"digest"`   // of its table; equal on all members that see the same cluster
	Problems []Problem `json:"troubles"` // the worst first; none: all is well
	Members  []Member  `json:"members"`  // that which started first first
	Shards   [][]int   `json:"shards"`   // of each of the 4,096 its owners, as places in Members, the primary first
	Caches   []Total   `json:"caches"`   // by name
	Events   []Event   `json:"events"`   // the last 256 of all members, the latest first
}

// AboutGroup says in a sentence who decides about linearizable caches. Empty: there are none.
func (c *Cluster) AboutGroup() string {
	var latest *Group
	for _, m := range c.Members {
		if m.Node != nil && m.Node.Group != nil && (latest == nil || m.Node.Group.Epoch > latest.Epoch) {
			latest = m.Node.Group
		}
	}
	if latest == nil || latest.Epoch == 0 {
		return ""
	}
	j := newJudge(c)
	return fmt.Sprintf("Linearizable caches: epoch %d; leader: %s; voters: %s.",
		latest.Epoch, cmp.Or(j.names[latest.Leader], "none"), cmp.Or(j.list(latest.Voters), "none"))
}

// A Trouble is something that an operator should know of, and what to do.
type Problem struct {
	Severity Severity `json:"severity"`         // how soon somebody should look
	Member   string   `json:"member,omitempty"` // the Member.ID that it is about
	What     string   `json:"what"`             // the trouble, in a sentence
	Action   string   `json:"do"`               // what helps, in a sentence
}

// A Severity says how soon somebody should look.
type Severity string

// The severities.
const (
	Alarm   Severity = "alarm"   // requests fail or are slow, or data may be lost
	Warning Severity = "warning" // nothing fails yet
	Notice  Severity = "notice"  // something passes by itself
)

// A Member is one process of the cluster.
type Member struct {
	ID      string    `json:"id"`               // Member.Incarnation in 16 hexadecimal digits
	Name    string    `json:"name"`             // Config.Name
	Addr    string    `json:"addr"`             // where the others dial it
	Zone    string    `json:"zone,omitempty"`   // Config.Zone
	Weight  int       `json:"weight"`           // Config.Weight
	State   string    `json:"state"`            // joining, active or leaving
	Started time.Time `json:"started"`          // by its own clock
	Absent  string    `json:"absent,omitempty"` // why it did not answer; empty: it did
	Node    *Node     `json:"node,omitempty"`   // what it says of itself; null: it did not answer
	Seen    *Peer     `json:"seen,omitempty"`   // how the node that asked sees it; null: it is that node
}

// PartInGroup says what part the member has in the group of linearizable caches: "leads", "votes", "has a lease", or
// "no lease" when it may not answer for them. Empty: none, as far as is known.
func (m *Member) PartInGroup() string {
	switch {
	case m.Node == nil || m.Node.Group == nil:
		return ""
	case m.Node.Group.LeaseMs == 0:
		return "no lease"
	case m.Node.Group.Leader == m.ID:
		return "leads"
	case slices.Contains(m.Node.Group.Voters, m.ID):
		return "votes"
	}
	return "has a lease"
}

// A Node is what one process says of itself.
type Node struct {
	Digest    string   `json:"digest"`           // of its table
	Members   int      `json:"members"`          // that it sees
	ViewAgeMs float64  `json:"view_age_ms"`      // since members or tables changed for it
	Clock     Clock    `json:"clock"`            // beside those of the others
	Memory    Memory   `json:"memory"`           // of all caches
	Shards    Shards   `json:"shards"`           // that it is an owner of
	Repair    Repair   `json:"repair"`           // what it copied from others, and they from it
	Traffic   Traffic  `json:"traffic"`          // its calls to others
	Group     *Group   `json:"group,omitempty"`  // null: there is no linearizable cache yet
	Faults    []string `json:"faults,omitempty"` // what keeps it from finding others, or these from finding it
	Peers     []Peer   `json:"peers"`            // the other members, as it sees them; 100 at most
	Caches    []Cache  `json:"caches"`           // by name; the 100 that take most memory
	Events    []Event  `json:"events,omitempty"` // on their way only: in a Cluster they are in Cluster.Events
}

// A Group is what a member knows of the one that decides who may answer for linearizable caches.
type Group struct {
	Generation        string   `json:"generation"`       // of one group all members tell the same
	Epoch             uint64   `json:"epoch"`            // counts the changes of its members
	Leader            string   `json:"leader,omitempty"` // Member.ID; empty: none is known
	Voters            []string `json:"voters"`           // the same
	LeaseMs           float64  `json:"lease_ms"`         // for how long the member may answer; 0: it may not
	ShardsLost        int64    `json:"shards_lost"`      // of which all owners were gone at once
	ShardsUnavailable int      `json:"shards_away"`      // of which all who have them do not answer, and may live
}

// A Clock is a member's wall clock beside those of the others.
type Clock struct {
	OffsetMs float64 `json:"offset_ms"` // how far it is ahead of the median of all
	Off      bool    `json:"off"`       // it is too far off: the member stays out of the tables
	Pauses   uint64  `json:"pauses"`    // how often the process did not run for a while
}

// Memory is what a member's caches take.
type Memory struct {
	Bytes    int64 `json:"bytes"`     // taken now
	MaxBytes int64 `json:"max_bytes"` // Config.MaxBytes
}

// Shards are those of which a member is an owner.
type Shards struct {
	Owned   int   `json:"owned"`   // as primary or replica
	Primary int   `json:"primary"` // those of them whose first owner it is
	Missing []int `json:"missing"` // those of them of which entries are yet to arrive
	Syncing int   `json:"syncing"` // those that are being filled or mended, and such as it is about to own
}

// Repair is what members copy from each other.
type Repair struct {
	BytesIn        int64 `json:"bytes_in"`  // received
	BytesOut       int64 `json:"bytes_out"` // sent
	Omitted        int64 `json:"omitted"`   // entries and shards that could not be copied; each is in the log
	Pending        int   `json:"pending"`   // shards of which another holder may lack something that this member has
	PartitionHeals int64 `json:"merges"`    // how often it met another side of a split
}

// Traffic is what a member counts of its calls to others.
type Traffic struct {
	Hedges        int64  `json:"hedges"`         // requests that went to a second owner because the first took long
	PartialWrites int64  `json:"partial_writes"` // writes that an owner which may be living did not confirm in time
	ConnsRejected uint64 `json:"refused"`        // connections of others that came to nothing
	Views         uint64 `json:"views"`          // how often members or tables changed
}

// Older is the Member.Absent of a member whose version does not know how to answer.
const Older = "it runs an older version, which does not tell"

// A Peer is another member as one sees it.
type Peer struct {
	ID            string    `json:"id"`                  // Member.ID
	Connected     bool      `json:"connected"`           // there is a connection for calls to it
	Via           string    `json:"through,omitempty"`   // the member that requests go through while the link is cut
	Error         string    `json:"error,omitempty"`     // why the last attempt to connect failed
	Silent        bool      `json:"silent,omitempty"`    // it owes answers and says nothing
	LastHeard     time.Time `json:"last_heard,omitzero"` // when anything last came from it; absent: nothing has
	ClockOffsetMs float64   `json:"clock_offset_ms"`     // how far its clock is ahead
	LatencyMs     float64   `json:"latency_ms"`          // smoothed, of requests that need no load
	P50Ms         float64   `json:"p50_ms"`              // of requests to it, since the start; 0: not measured
	P99Ms         float64   `json:"p99_ms"`              // the same
	Load          int       `json:"load"`                // requests that it was working on when it last answered
	Requests      int       `json:"requests"`            // to it, under way
	BytesIn       int64     `json:"bytes_in"`            // over the present connections
	BytesOut      int64     `json:"bytes_out"`           // the same
}

// A Cache is one cache on one member, or in the whole cluster.
type Cache struct {
	Name string `json:"name"` // the name given to New
	// Options are those of the member that matter to others, as text by the name of their field.
	// Null: the member holds a part of the cache and did not call New for it.
	Options map[string]string `json:"options"`

	Entries     int64 `json:"entries"`      // each copy of each key, and what stands for deleted ones
	Bytes       int64 `json:"bytes"`        // memory that they take
	NearEntries int64 `json:"near_entries"` // decoded copies
	NearBytes   int64 `json:"near_bytes"`   // memory that they take, as estimated

	Reads Reads `json:"reads"` // keys asked for
	Loads Loads `json:"loads"` // calls of the loader
	Sets  int64 `json:"sets"`  // keys written by the process
	Gone  Gone  `json:"gone"`  // entries that expired or had to make room
	Hot   []Key `json:"hot"`   // the 20 keys that are read most, the first most; found while somebody asks
}

// Reads are the keys that the process asked a cache for, by where the answer came from.
type Reads struct {
	All      int64 `json:"all"`      // the sum of those below, but for Served
	Near     int64 `json:"near"`     // decoded copies in the process
	Own      int64 `json:"own"`      // what the member holds as an owner
	Peer     int64 `json:"peer"`     // what another member held
	Negative int64 `json:"negative"` // it was known that there is no value
	Load     int64 `json:"load"`     // it was loaded, here or by another member
	Absent   int64 `json:"absent"`   // no member held anything, and there was nothing to load
	Failed   int64 `json:"failed"`   // the caller got an error
	Served   int64 `json:"served"`   // requests of other members, which are not in All
}

// Loads are calls of a cache's loader in a process.
type Loads struct {
	Calls     int64   `json:"calls"`     // that have begun
	Coalesced int64   `json:"coalesced"` // callers that shared a load which another one had begun
	Failed    int64   `json:"failed"`    // that returned an error other than ErrNotFound
	P50Ms     float64 `json:"p50_ms"`    // how long they took; 0: not measured
	P99Ms     float64 `json:"p99_ms"`    // the same
}

// Gone are entries that a member holds no more.
type Gone struct {
	Evicted      int64   `json:"evicted"`        // they had to make room
	Expired      int64   `json:"expired"`        // their time was over, and their room was used again
	EvictedAgeMs float64 `json:"evicted_age_ms"` // the median of how old those were that had to make room
}

// A Key is one key of a cache, with how often it was read.
type Key struct {
	Hash      string  `json:"hash"`          // 16 hexadecimal digits
	Key       *string `json:"key,omitempty"` // only where keys may be shown; the first 128 bytes
	PerSecond float64 `json:"per_second"`    // an estimate
}

// An Event is something that happened, and when by the clock of the node that asked.
type Event struct {
	Time time.Time `json:"time"` // when it happened
	Kind Kind      `json:"kind"` // what happened
	// By has the Member.ID of those that told it. Some events are seen by all members: they are one
	// here.
	By     []string `json:"by"`
	Member string   `json:"member,omitempty"` // the Member.ID that it is about
	Text   string   `json:"text"`             // for people

	Digest string `json:"digest,omitempty"` // Promoted and Filled: of the table that it was by
	Shards int    `json:"shards,omitempty"` // Promoted and Filled: how many
}

// A Kind says what an Event is.
type Kind string

// The kinds of events.
const (
	Joined   Kind = "joined"   // a member appeared
	State    Kind = "state"    // a member announced another state
	Left     Kind = "left"     // a member left in order
	Lost     Kind = "lost"     // a member is gone and had not said so: it was killed, or is cut off
	Promoted Kind = "promoted" // shards have another primary
	Synced   Kind = "filled"   // members hold all that they should again
	Paused   Kind = "paused"   // a process did not run for a while

	Mismatch Kind = "disagreed" // an owner of a key lacks a write, though repair had its time
	Replaced Kind = "replaced"  // a member was in a group of its own, and what that held of linearizable caches is gone
	Unsaved  Kind = "unsaved"   // a member could not write its snapshot, or read the one before
)

// A Holder is what one member has of a key.
type Holder struct {
	Member  string   `json:"member"`            // Member.ID
	Name    string   `json:"name"`              // Member.Name
	Owner   int      `json:"owner"`             // 1: the primary, 2 and more: the replicas; 0: it is about to be an owner
	Absent  string   `json:"absent,omitempty"`  // why it did not answer; empty: it did
	State   KeyState `json:"state"`             // what it has
	Version string   `json:"version,omitempty"` // as peercache.Version has it in text
	TTLMs   float64  `json:"ttl_ms,omitempty"`  // what is left of its time to live; 0: it does not expire
	Size    int      `json:"size"`              // of the value as it is kept, in bytes

	// Written is the last write of the key that the member has, or may have had and forgotten because
	// it expired, was evicted or cleared. A value that was loaded follows that write.
	Written  string `json:"written,omitempty"`
	Complete bool   `json:"complete"` // it owns the key by its table, and lacks nothing of the key's shard that it knows of
	Digest   string `json:"digest"`   // of its table
}

// A KeyState says what a member has of a key.
type KeyState string

// The states of a key.
const (
	Unknown  KeyState = "unknown"  // the member did not answer
	Nothing  KeyState = "nothing"  // it has nothing of it
	Value    KeyState = "value"    // it has a value
	Deleted  KeyState = "deleted"  // it knows that the key was deleted
	Negative KeyState = "negative" // it knows that the loader found nothing
)
