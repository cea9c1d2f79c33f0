package peercache

import (
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/report"
)

// Events holds callbacks that a node calls when it observes a change in the
// cluster. Any callback may be nil.
//
// The callbacks run one at a time, in the order of the events, on a dedicated
// goroutine. A slow callback delays later callbacks but not requests. If more
// than 1,024 events are queued, the oldest are dropped and counted in
// [Stats].EventsDropped.
//
// If a callback panics or calls runtime.Goexit, the node logs the stack trace
// and continues with the next event. A callback may call [Node.Close], which
// then takes one second because it waits for running callbacks.
type Events struct {
	// MemberJoined is called when a member is added to this node's view. It is
	// also called for this node itself.
	MemberJoined func(Member)
	// MemberChanged is called when a member's metadata, such as its state,
	// changes.
	MemberChanged func(was, is Member)
	// MemberLeft is called when a member leaves, is declared dead, or is
	// replaced by a new process at the same address.
	MemberLeft func(Member)
	// TableChanged is called when the routing table changes.
	TableChanged func(TableChange)
	// ShardsSynced is called when this node has finished transferring or
	// repairing shards, and all of its shards are synced again.
	ShardsSynced func(ShardsSynced)
	// ReplicaMismatch is called when the replica audit finds that an owner is
	// missing a write made by this node. It is called once per write. See
	// [Config].AuditSampleEvery.
	ReplicaMismatch func(report.Disagreement)
	// SnapshotFailed is called when a snapshot in [Config].SnapshotDir cannot
	// be written or read. If the final snapshot fails, Shutdown returns the
	// error instead.
	SnapshotFailed func(error)
	// GroupLost is called when this node has discarded its [Linearizable] data
	// in order to join another consensus group. That happens when two separate
	// groups meet, and when a group restarts empty because most of its voters
	// died. It is not called for a recovery that keeps the data. generation
	// identifies the abandoned group.
	GroupLost func(generation uint64)
	// Key holds the callbacks for changes to individual keys of [Available]
	// caches.
	Key KeyEvents
}

// KeyEvents holds callbacks for changes to the keys of all [Available] caches.
// Any callback may be nil. Each event is reported once, by the key's primary,
// or by another owner if the primary has evicted the value. To observe all
// events, set the same callbacks on all members.
//
// The callbacks run like the callbacks in [Events], but have their own
// goroutine and a queue of 16,384 events. Writes never wait for them.
//
// If the queue overflows, the oldest events are dropped and counted in
// [Stats].KeyEventsDropped. An owner reports the events of a key in order, and
// a Get in a callback never returns a value that is older than the event.
//
// Delivery is best effort, so the events are not a reliable change log:
//
//   - A member that crashes loses its queued events.
//   - While the owners of a key change, an event may be lost or be reported by
//     two members. Use [KeyEvent].Version to order events. A value that only
//     some owners store at that time may disappear without an event.
//   - If the primary is unresponsive, the owner that accepts a write reports
//     it.
//
// There are no events for replication, shard transfers, [Cache.Clear], or
// values stored by a loader.
type KeyEvents struct {
	// Set is called for each write of a value, including by Update and Touch.
	// The replicas may not have acknowledged the write yet.
	Set func(KeyEvent)
	// Deleted is called when a key that had a value is deleted. It is also called
	// when a refresh removes the value because the loader returned [ErrNotFound]
	// or a result that cannot be cached.
	Deleted func(KeyEvent)
	// Expired is called about a second after a written or loaded value expires.
	// The delay can be longer with many millions of entries.
	// It is also called for each value that [Cache.DeleteTag] has removed.
	//
	// With [Options].StaleIfError, Expired is called when the value stops being a
	// fallback: at the end of the StaleIfError period, or when the key is loaded,
	// written or deleted during that period.
	Expired func(KeyEvent)
	// Evicted is called when the last copy of a value, written or loaded, has
	// been evicted to make room. With replicas, the call usually comes within half
	// a second, and it is omitted if the key has a new value by then.
	Evicted func(KeyEvent)
}

// A KeyEvent identifies the key and version that a [KeyEvents] callback
// reports.
type KeyEvent struct {
	Cache   string  // name of the cache
	Key     string  // key that changed
	Version Version // version of the write or delete, or of the expired or evicted value
}

// ShardsSynced summarizes the shard transfers and repairs that a node has
// completed since the last time that all of its shards were synced.
type ShardsSynced struct {
	Shards int   // number of shards transferred or repaired
	Bytes  int64 // bytes received for these shards
}

// A TableChange describes how a new routing table affects this node.
type TableChange struct {
	Digest   uint64 // hash of the new table; equal on nodes with the same view
	Gained   int    // number of shards that this node now owns and did not own before
	Lost     int    // number of shards that this node no longer owns
	Promoted int    // number of shards for which this node became the primary
}

// maxQueuedEvents is the capacity of the queue of Events callbacks.
const maxQueuedEvents = 1024

var eventsFunc = task.Func{Name: "an Events callback"}

// queueEvent queues the call f(arg) on the event goroutine. It does nothing if
// f is nil.
func queueEvent[T any](n *node, f func(T), arg T) {
	if f != nil {
		n.events.Push(func() { f(arg) })
	}
}

// keyWatch returns the Watch through which the store reports key events.
func (n *node) keyWatch() (w store.Watch) {
	k := &n.cfg.Events.Key
	callbacks := map[store.Change]func(KeyEvent){
		store.Set:     k.Set,
		store.Deleted: k.Deleted,
		store.Expired: k.Expired,
		store.Evicted: k.Evicted,
	}
	for change, f := range callbacks {
		if f != nil {
			w.Callbacks[change] = func(cache, key string, v version.Version) { f(KeyEvent{cache, key, Version{v}}) }
		}
	}
	return w
}

// notifyViewChange queues the callbacks for the differences between two views.
func (n *node) notifyViewChange(before, after *cluster.View) {
	e := n.cfg.Events
	for _, m := range after.MemberChanges(before) {
		switch {
		case m.Old == nil:
			queueEvent(n, e.MemberJoined, newMember(*m.New))
		case m.New == nil:
			queueEvent(n, e.MemberLeft, newMember(*m.Old))
		case e.MemberChanged != nil:
			n.events.Push(func() { e.MemberChanged(newMember(*m.Old), newMember(*m.New)) })
		}
	}
	if e.TableChanged != nil && (before == nil || before.Current != after.Current) {
		queueEvent(n, e.TableChanged, TableChange(after.Change(before, n.local.Incarnation)))
	}
}

// notifySnapshotFailed reports that a snapshot in SnapshotDir could not be
// written or loaded.
func (n *node) notifySnapshotFailed(err error) {
	n.inspector.RecordSnapshotError(err.Error())
	queueEvent(n, n.cfg.Events.SnapshotFailed, err)
}

// notifyGroupLost reports that this node has abandoned its consensus group for
// a different group.
func (n *node) notifyGroupLost(generation uint64) {
	n.inspector.RecordGroupReplaced()
	queueEvent(n, n.cfg.Events.GroupLost, generation)
}

// notifyShardsSynced reports that all shards of this node are synced again.
func (n *node) notifyShardsSynced(shards int, bytes int64) {
	n.inspector.RecordSynced(shards)
	queueEvent(n, n.cfg.Events.ShardsSynced, ShardsSynced{Shards: shards, Bytes: bytes})
}
