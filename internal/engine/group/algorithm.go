package group

import (
	"iter"
	"log/slog"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// Settings are the settings that the members of a group agree on.
type Settings = protocol.GroupSettings

// The defaults of Settings.
const (
	DefaultLease     = time.Second
	DefaultDeadAfter = 5 * time.Minute
)

// An Algorithm is a consensus algorithm. It creates replicas of a command log,
// in which a command is committed once a majority of the voters has accepted
// it.
type Algorithm interface {
	// Start creates a replica with the given options.
	Start(Options) (Replica, error)
	// Settings returns the group settings that the user has configured. A zero
	// field selects the default.
	Settings() Settings
}

// Sealed is an Algorithm as it passes through the public API. Its method is unexported,
// so that applications can neither call nor implement it.
type Sealed interface {
	algorithm() Algorithm
}

// A Seal implements Sealed. The zero Seal holds the zero A.
type Seal[A Algorithm] struct{ inner A }

// NewSeal returns a Seal that holds a.
func NewSeal[A Algorithm](a A) Seal[A] { return Seal[A]{a} }

func (s Seal[A]) algorithm() Algorithm { return s.inner }

// Unseal returns the Algorithm in s, or nil if s is nil.
func Unseal(s Sealed) Algorithm {
	if s == nil {
		return nil
	}
	return s.algorithm()
}

// Options configures a new [Replica].
type Options struct {
	// Self is the replica's ID. IDs are never reused, not even in a different
	// log.
	Self uint64

	// Voters and Index bootstrap a new log, and must be identical on all initial
	// voters. The log begins with a snapshot at Index, which must be positive. If
	// Voters is empty, the replica starts empty and receives the log once a leader
	// adds it with Configure.
	Voters []uint64
	Index  uint64

	Log *slog.Logger
}

// A Replica is one member's instance of the replicated log. It is a state
// machine without goroutines, clocks or connections: the caller feeds it events
// and collects the resulting work from Output. A Replica is not safe for
// concurrent use.
type Replica interface {
	// Tick advances the replica's logical clock. The election timeout is 10 to
	// 20 ticks.
	Tick()
	// Step processes a message from another replica.
	Step(message []byte) error
	// Propose appends nonempty entries to the leader's log. A nil error does not
	// guarantee that they will be committed.
	Propose(entries ...[]byte) error
	// Configure proposes a new set of voters and learners. Learners receive the
	// log but do not vote.
	Configure(voters, learners []uint64) error
	// Confirm starts a check that this replica is still the leader. Once a
	// majority of the voters has confirmed its leadership, the token appears in
	// Output.Confirmed. Before that, Output delivers all entries that were
	// committed at the time of the Confirm call.
	Confirm(token uint64)
	// Transfer starts transferring leadership to another voter.
	Transfer(to uint64)
	// Output returns the work that has accumulated since the previous call.
	Output() Output

	// NextAppend returns the leader's next message with entries for a follower, or nil
	// if there is none. The message has at most maxBytes of entries, or a single
	// entry. The caller should send one such message at a time.
	//
	// If isSnapshot is true, the message replaces the follower's log instead. The
	// caller must first transfer the state that results from all entries that Output
	// has returned as committed.
	NextAppend(to uint64, maxBytes int) (message []byte, isSnapshot bool)
	// Probe makes the leader find out again where a follower's log ends. It must be
	// called if a message from NextAppend got no response, and after each snapshot.
	Probe(to uint64)
	// Compact discards old committed entries, so that the log takes about keep bytes
	// or less. Entries that a follower still needs may take up to limit bytes.
	Compact(keep, limit int64)
	// Bytes returns the memory that the log takes.
	Bytes() int64
	// Tail returns the end of the log, and the entries that are not known to be
	// committed.
	Tail() (protocol.LogEnd, []Entry)

	// Leader returns the ID of the leader, or 0 if it is unknown, and the current term.
	Leader() (id, term uint64)
	// Status returns the replica's current leader and configuration.
	Status() Status
}

// An Entry is a proposed entry at its position in the log.
type Entry struct {
	Term, Index uint64
	Data        []byte
}

// Output is the work produced by a [Replica]. The caller must process the
// fields in order.
type Output struct {
	Restored  bool      // whether the latest Step has replaced the log with a snapshot
	Appended  Entry     // last new entry, committed or not, or the zero Entry
	Committed []Entry   // newly committed entries
	Applied   uint64    // index up to which the log is committed
	Confirmed []uint64  // tokens of the Confirm calls that have succeeded
	Response  []byte    // response to the message of the latest Step, or nil
	Messages  []Message // heartbeats, vote requests and other small messages
	Lagging   []uint64  // followers for which NextAppend may have a message
}

// A Message is sent from one replica to another. It may be lost, duplicated or
// delayed.
type Message struct {
	To   uint64
	Body []byte
}

// Status describes the replicated log as seen by one replica.
type Status struct {
	Leader   uint64 // ID of the leader, or 0 if unknown
	Voters   []uint64
	Learners []uint64
	// Changing is true while the set of voters is being changed: the log has an
	// uncommitted change, or the configuration is joint.
	Changing bool
	// Current lists the learners that have caught up with the log. It is set
	// only on the leader.
	Current []uint64
}

// A Machine is the deterministic state machine that the log replicates. Every
// voter applies the same commands in the same order. A Machine need not be safe for
// concurrent use.
type Machine interface {
	// Apply executes the command at the given index of the log and returns its result.
	// g and now are the group's state and the log's time at that index. An empty
	// command only advances the time.
	Apply(g *protocol.Group, index uint64, now time.Duration, command []byte) any
	// NextExpiry returns the earliest time at which an empty command would remove
	// data, or 0 if no data expires.
	NextExpiry() time.Duration
	// InUse reports whether the machine has been written to.
	InUse() bool
	// Bytes returns the memory that the machine takes.
	Bytes() int64
	// Clone returns an independent copy. It must be quick even for a large machine.
	Clone() Machine
	// Records encodes the machine as a sequence of small records. Each record is
	// valid only until the next one is yielded.
	Records() iter.Seq[[]byte]
	// Load adds consecutive records to a new machine. It does not keep the slice.
	Load(records []byte) error
}
