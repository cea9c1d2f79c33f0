package peercache

import (
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/report"
)

// Events are called by a node when something changed that it learned of. Any
// of them may be nil. They are called one after the other, in the order of
// what happened, by a goroutine that does nothing else: a slow one delays the
// next, and no request. When more than 1,024 wait, the oldest are dropped and
// counted in [Stats].EventsDropped. One that panics or calls runtime.Goexit is
// logged with its stack, and the next is called. One may close its node: Close
// then waits the second that it gives to functions which have not returned.
type Events struct {
	// MemberJoined is called when a member appeared in this node's view,
	// this node itself included.
	MemberJoined func(Member)
	// MemberChanged is called when a member announced something new, such
	// as another state.
	MemberChanged func(was, is Member)
	// MemberLeft is called when a member is gone: it left, died, or was
	// replaced by a later incarnation at its address.
	MemberLeft func(Member)
	// TableChanged is called when shards have other owners than before.
	TableChanged func(TableChange)
	// ShardsFilled is called when this node holds all that it should again,
	// after some shards had to be filled or mended.
	ShardsSynced func(ShardsSynced)
	// CopiesDisagree is called when a write of this process that was read again is missing on an
	// owner of its key, see [Config].AuditOneIn: once for each such write.
	ReplicaMismatch func(report.Disagreement)
	// SnapshotFailed is called when a snapshot in [Config].SnapshotDir could not be written or read. If it is the one
	// of Shutdown, Shutdown returns the error instead.
	SnapshotFailed func(error)
	// GroupLost is called when this node has dropped what it held of [Linearizable] caches: it has left the group of that
	// generation for an older one or, when its own had had no majority for 5 seconds, for one that has a majority.
	GroupLost func(generation uint64)
	// Key is called when values of keys of [Available] caches come and go.
	Key KeyEvents
}

// KeyEvents are called when a value of any cache comes or goes. Each event is
// reported once, by the key's primary, or by another owner if the primary has
// evicted the value. To see all events of a cache, set the same callbacks on all
// members. Any callback may be nil.
//
// They are called as those of [Events] are, but by a goroutine and from a queue of their own: it has
// 16,384 places, the oldest are dropped for newer ones and counted in [Stats].KeyEventsDropped, and
// no write waits. What one owner tells of a key comes in the order in which it happened, and a Get
// of the key in the call gives no earlier value.
//
// They are a help and no log: a member that dies tells nothing of its last moment. Around a change
// of owners an event may be missing, or come from two members; [KeyEvent].Version tells which is the
// later. A value that only some of its owners held during such a change may disappear without an event.
// A write that the primary is too silent to take is told by the owner that takes it. Not told
// are copies on other owners, what moves when members come and go, [Cache.Clear], and values that
// are loaded: the loader knows of these.
type KeyEvents struct {
	// Set is called for each write, those of Update and Touch included. The other owners may have yet
	// to confirm it.
	Set func(KeyEvent)
	// Deleted is called when a key that had a value was deleted.
	Deleted func(KeyEvent)
	// Expired is called when a value, written or loaded, has outlived its time: about a second later,
	// or more with many millions of entries.
	Expired func(KeyEvent)
	// Evicted is called when the last copy of a value, written or loaded, has
	// been evicted to make room. With replicas, the call usually comes within half
	// a second, and it is omitted if the key has a new value by then.
	Evicted func(KeyEvent)
}

// A KeyEvent says which value came or went.
type KeyEvent struct {
	Cache   string  // the name given to New
	Key     string  // as the program gave it
	Version Version // of the write or the delete; else of the value that is gone
}

// A ShardsFilled says what it took until nothing was missing any more.
type ShardsSynced struct {
	Shards int   // that were filled or mended since nothing was missing last
	Bytes  int64 // that were received for it
}

// A TableChange says what a new table changed for the node that tells of it.
type TableChange struct {
	Digest   uint64 // of the new table; equal on all members that see the same cluster
	Gained   int    // shards that this node owns now and did not before
	Lost     int    // shards that it no longer owns
	Promoted int    // shards whose primary it has become
}

var eventCalls = task.Func{Name: "an Events callback"}

// tell queues a callback, unless the program gave none.
func tell[T any](n *Node, f func(T), what T) {
	if f != nil {
		n.events.Push(func() { f(what) })
	}
}

// watch returns what the store is to tell of keys.
func (n *Node) watch() (w store.Watch) {
	k := &n.cfg.Events.Key
	for change, f := range map[store.Change]func(KeyEvent){store.Set: k.Set, store.Deleted: k.Deleted, store.Expired: k.Expired, store.Evicted: k.Evicted} {
		if f != nil {
			w.Callbacks[change] = func(cache, key string, v version.Version) { f(KeyEvent{cache, key, Version{v}}) }
		}
	}
	w.IsPrimary = func(shard int) bool { return n.local.View.Load().ReplicaIndex(n.local.Incarnation, shard) == 0 }
	w.Synced = func(shard int) bool {
		n.local.Pauses.Check() // a pause makes all shards stale
		return n.shards.Synced(shard)
	}
	w.HandOff = func(e store.Eviction) bool { return n.shards.HandOffEviction(e) }
	return w
}

// tellView queues the callbacks for what changed between two views.
func (n *Node) tellView(before, after *cluster.View) {
	e := n.cfg.Events
	for _, m := range after.MemberChanges(before) {
		switch {
		case m.Old == nil:
			tell(n, e.MemberJoined, newMember(*m.New))
		case m.New == nil:
			tell(n, e.MemberLeft, newMember(*m.Old))
		case e.MemberChanged != nil:
			n.events.Push(func() { e.MemberChanged(newMember(*m.Old), newMember(*m.New)) })
		}
	}
	if e.TableChanged != nil && (before == nil || before.Current != after.Current) {
		tell(n, e.TableChanged, TableChange(after.Change(before, n.local.Incarnation)))
	}
}

// tellUnsaved tells that there is no new snapshot, or that the last one does not come back.
func (n *Node) tellUnsaved(err error) {
	n.survey.RecordSnapshotError(err.Error())
	tell(n, n.cfg.Events.SnapshotFailed, err)
}

// tellGroupLost tells that this node has gone over to another group.
func (n *Node) tellGroupLost(generation uint64) {
	n.survey.RecordGroupReplaced()
	tell(n, n.cfg.Events.GroupLost, generation)
}

// tellFilled tells that nothing is missing any more.
func (n *Node) tellFilled(shards int, bytes int64) {
	n.survey.RecordSynced(shards)
	tell(n, n.cfg.Events.ShardsSynced, ShardsSynced{Shards: shards, Bytes: bytes})
}

// maxQueuedEvents is the number of calls of Events that can wait.
const maxQueuedEvents = 1024
