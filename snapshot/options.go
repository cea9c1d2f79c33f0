package snapshot

import "time"

// A Scope says what a snapshot has in it.
type Scope uint8

// The scopes of a snapshot.
const (
	Local   Scope = iota // what the node holds itself, the shards of which it is an owner
	Cluster              // all shards, each from one of its owners, and linearizable caches
)

// Options are those of peercache.Node.Snapshot.
type Options struct {
	// Scope says whose data is written. The zero Scope is Held: one member's, which takes no network.
	Scope Scope

	// Caches names the caches that are written. Nil: all. A file of some caches brings deletes of these
	// back as well, and does not stand for what the others forgot. If all of
	// the named caches are Available, the snapshot needs no Raft quorum.
	Caches []string

	// MaxRate bounds how many bytes of entries are read in a second, all members together. 0: members bound it
	// themselves, to 256 MiB a second each, and 32 while they are busy.
	MaxRate int64

	// Plain writes a file that everybody can read, though the node has a Secret.
	Plain bool

	// Progress is called now and then with the bytes of entries that were written and that there are about,
	// by one goroutine at a time. Nil: it is not.
	Progress func(done, total int64)
}

// Info says what is in a snapshot.
type Info struct {
	Entries    int64         // values, and notes of loaders that there is none
	Tombstones int64         // deletes that are remembered
	Bytes      int64         // of the file
	RawBytes   int64         // before they were compressed
	Shards     int           // that have entries
	Oldest     time.Time     // when the first of the entries was written or loaded; zero: there is none
	Newest     time.Time     // and the last
	Took       time.Duration // to write or read it
}

// Loaded says which values come back that a loader made. What was written always does.
type Loaded uint8

// What comes back of loaded values.
const (
	Fresh Loaded = iota // those that are younger than RestoreOptions.MaxAge
	All
	None
)

// RestoreOptions are those of peercache.Node.Restore.
type RestoreOptions struct {
	// MaxAge is how old a loaded value may be that comes back: nobody told the cluster of changes at its
	// origin while there was none. 0: 10 minutes.
	MaxAge time.Duration

	// Loaded says which loaded values come back at all. The zero Loaded is Fresh.
	Loaded Loaded

	// Caches names the caches that come back. Nil: all that the file has.
	Caches []string

	// DryRun says what would come of it, and changes nothing.
	DryRun bool

	// Progress is called now and then with how many bytes of the file were read and how many it has, 0 if
	// that is not known, by one goroutine at a time. Nil: it is not.
	Progress func(done, total int64)
}

// RestoreInfo says what came of a restore.
type RestoreInfo struct {
	Entries int64            // that are in the cluster because of it, deletes not counted
	Bytes   int64            // of their keys and values
	Dropped map[string]int64 // entries that did not come back, by reason, such as DroppedExpired
	Took    time.Duration    // from the first byte to the last answer
}

// Why an entry did not come back.
const (
	DroppedExpired   = "expired"   // its time is over
	DroppedOld       = "old"       // it was loaded too long ago, or no loaded values were wanted
	DroppedHeld      = "held"      // the cluster has it already
	DroppedNewer     = "newer"     // the key was written, deleted or loaded since
	DroppedCleared   = "cleared"   // the cache was cleared since
	DroppedForgotten = "forgotten" // it may have been deleted since: the cluster has forgotten some delete, expiry or eviction that was later
	DroppedTooLarge  = "too large" // the members do not keep values of its size, or a linearizable cache has no room for it
	DroppedInUse     = "in use"    // its cache is linearizable, and something was set, deleted or loaded there since the members started

	// DroppedConsistency counts the entries of caches that are Available in the
	// snapshot and Linearizable in the cluster, or the other way around.
	DroppedConsistency = "consistency"
)
