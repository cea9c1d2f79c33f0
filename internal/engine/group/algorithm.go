package group

import (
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

// Options configures a new [Replica].
type Options struct {
	// Self is the replica's ID. IDs are never reused, not even in a different
	// log.
	Self uint64

	// Voters and State bootstrap a new log, and must be identical on all
	// initial voters. If Voters is empty, the replica starts empty and receives
	// the log once a leader adds it with Configure.
	Voters []uint64
	State  []byte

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
	// Propose proposes appending a command to the log. A nil error does not
	// guarantee that the command will be committed.
	Propose(command []byte) error
	// Configure proposes a new set of voters and learners. Learners receive the
	// log but do not vote.
	Configure(voters, learners []uint64) error
	// Confirm starts a check that this replica is still the leader. Once a
	// majority of the voters has confirmed its leadership, the token appears in
	// Output.Confirmed. Before that, Output delivers all commands that were
	// committed at the time of the Confirm call.
	Confirm(token uint64)
	// Transfer starts transferring leadership to another voter.
	Transfer(to uint64)
	// Output returns the work that has accumulated since the previous call.
	Output() Output
	// Keep stores a snapshot of the state that results from all commands
	// returned by Output so far. The replica may then discard those commands
	// and send the snapshot to new or lagging replicas instead.
	Keep(state []byte)
	// Status returns the replica's current term, leader and configuration.
	Status() Status
}

// Output is the work produced by a [Replica]. The caller must process the
// fields in order.
type Output struct {
	State     []byte   // snapshot that replaces the current state, or nil
	Commands  [][]byte // newly committed commands
	Applied   bool     // whether Keep must be called, even without commands
	Confirmed []uint64 // tokens of the Confirm calls that have succeeded
	Messages  []Message
}

// A Message is sent from one replica to another. It may be lost, duplicated or
// delayed.
type Message struct {
	To   uint64
	Body []byte
}

// Status describes the replicated log as seen by one replica.
type Status struct {
	Term     uint64 // current election term
	Leader   uint64 // ID of the leader, or 0 if unknown
	Voters   []uint64
	Learners []uint64
	// Changing is true while the set of voters is being changed. In this joint
	// configuration, the outgoing voters still vote.
	Changing bool
	// Current lists the learners that have caught up with the log. It is set
	// only on the leader.
	Current []uint64
}
