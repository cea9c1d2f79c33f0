package group

import "log/slog"

// An Algorithm starts replicas of a log of commands, on which a majority of those that vote agrees.
type Algorithm interface {
	Start(Options) (Replica, error)
}

// Options are what a replica begins with.
type Options struct {
	Self uint64 // who it is; no other replica ever is, of this log or another

	// Voters and State begin a new log: all of its voters start with the same. Without voters the
	// replica is empty, until a replica that leads has it in Configure and sends it the log.
	Voters []uint64
	State  []byte

	Log *slog.Logger
}

// A Replica is one member's part in the log. It has no goroutine, no clock and no connection: it is told
// what happens, and Output says what follows from that. Its methods are called by one goroutine at a time.
type Replica interface {
	// Tick tells that some time went by. An election takes 10 to 20 of these.
	Tick()
	// Step takes a message that another replica has for this one.
	Step(message []byte) error
	// Propose asks for a command to be put into the log. Without an error it may come into it, or not.
	Propose(command []byte) error
	// Configure asks for other replicas to vote, and for others to follow the log and not vote.
	Configure(voters, learners []uint64) error
	// Confirm asks the voters whether this replica leads still. When a majority has said so, token is in
	// Output.Confirmed, after all commands that were in the log when Confirm was called.
	Confirm(token uint64)
	// Transfer asks another voter to lead.
	Transfer(to uint64)
	// Output returns what there is to do since the last call.
	Output() Output
	// Keep gives the replica the state that all commands of Output have led to. It stands for these from now
	// on, for replicas that come later.
	Keep(state []byte)
	// Status tells how the log stands.
	Status() Status
}

// Output is what follows from what a replica was told, in the order in which it is done.
type Output struct {
	State     []byte   // if not nil, takes the place of what earlier commands have led to
	Commands  [][]byte // on which the voters have agreed
	Applied   bool     // Keep is to be called, even if there was no command
	Confirmed []uint64 // tokens of Confirm
	Messages  []Message
}

// A Message is one that a replica has for another. It may be lost, or come twice, or late.
type Message struct {
	To   uint64
	Body []byte
}

// Status is what a replica knows of the log.
type Status struct {
	Term     uint64 // counts the leaders
	Leader   uint64 // 0: none is known
	Voters   []uint64
	Learners []uint64
	Changing bool     // other voters were agreed on, and those of before vote as well
	Current  []uint64 // learners that have the log, if this replica leads
}
