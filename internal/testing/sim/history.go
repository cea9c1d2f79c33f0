package sim

import (
	"fmt"
	"sync"
	"time"
)

// A Kind identifies the cache method that a client called.
type Kind string

// Kinds of calls. GetMany, SetMany, Clear and DeleteTag are recorded as one Op
// per key.
const (
	Get       Kind = "Get"
	Lookup    Kind = "Lookup"
	GetMany   Kind = "GetMany"
	Set       Kind = "Set"
	SetMany   Kind = "SetMany"
	Delete    Kind = "Delete"
	Clear     Kind = "Clear"
	DeleteTag Kind = "DeleteTag"
	Refresh   Kind = "Refresh"
	Update    Kind = "Update"
	IfAbsent  Kind = "IfAbsent"
	IfVersion Kind = "IfVersion"
	Increment Kind = "Increment"
	Load      Kind = "load" // a loader invocation, not a client call
)

// An Outcome describes what is known about a call's effect after it returns.
type Outcome int

// Possible outcomes of a call.
const (
	Done     Outcome = iota // the read succeeded or the write was acknowledged
	Unknown                 // the write may take effect at any time
	NoEffect                // the call failed and had no effect
)

// String returns the name of the outcome.
func (o Outcome) String() string { return [...]string{"done", "unknown", "no effect"}[o] }

// An Instant is a point in the history, together with the fault state of one
// node and of the cluster at that point.
type Instant struct {
	Seq           int64         // position in the total order of instants
	At            time.Duration // time since the start of the run
	Domain        int           // the node's domain, or 0 if it has none
	DomainChanges int           // number of times the node's domain changed
	// ResumeDomain is the domain that the node is rejoining after a pause. It
	// is 0 once the node has a domain again.
	ResumeDomain int
	Losses       int  // number of possible data loss events so far
	Weak         bool // whether replicas may return stale values
	Slow         bool // whether a link is slow enough to appear dead
	// Rediscovering is set while a client node looks for a restarted cluster. Its calls may
	// fail, but must not return stale values.
	Rediscovering bool
	AnyPaused     bool // whether at least one node is paused
	Unsettled     bool // whether the cluster has yet to converge after a fault
}

// An Op records one call for one key.
type Op struct {
	Client, Node int
	Kind         Kind
	Cache, Key   string
	Value        string // value written or read, or "" for no value
	Old          string // previous value seen by a conditional write
	Tags         string // tags that a DeleteTag deletes, one letter each
	Stale        bool   // whether a Get reported SourceStale
	// MayBeDirect is set for a load that may be a direct query; see direct.go.
	MayBeDirect bool
	BatchSize   int // number of keys in the loader call of a load
	// Fault is the misbehavior of a read, or of the read whose function made a load.
	Fault LoadFault
	// Requested is the start of the read whose function made a load. It is nil for a
	// load by the cache's loader.
	Requested    *Instant
	TTL          time.Duration
	Outcome      Outcome
	Err          error
	Call, Return Instant
}

// reads reports whether op is a Get, Lookup or GetMany.
func (op *Op) reads() bool { return op.Kind.reads() }

func (k Kind) reads() bool { return k == Get || k == Lookup || k == GetMany }

// conditional reports whether op writes only if the key's current value is
// op.Old.
func (op *Op) conditional() bool {
	return op.Kind == Update || op.Kind == IfAbsent || op.Kind == IfVersion
}

// domain returns the domain that op's node was in for the entire call, or 0 if
// the node had no domain or changed domains.
func (op *Op) domain() int {
	if op.Call.Domain == op.Return.Domain && op.Call.DomainChanges == op.Return.DomainChanges {
		return op.Call.Domain
	}
	return 0
}

// resumeDomain returns the domain that op's node was rejoining if the call ran
// between the end of a pause and convergence. Otherwise it returns 0.
func (op *Op) resumeDomain() int {
	if op.Call.ResumeDomain == op.Return.ResumeDomain {
		return op.Call.ResumeDomain
	}
	return 0
}

// String formats op as one line of a failure report.
func (op *Op) String() string {
	s := fmt.Sprintf("%5d-%-5d %10v client %d node %d domain %d %s %s/%s", op.Call.Seq, op.Return.Seq,
		op.Call.At.Round(time.Microsecond), op.Client, op.Node, op.domain(), op.Kind, op.Cache, op.Key)
	switch {
	case op.conditional():
		s += fmt.Sprintf(" %q -> %q", op.Old, op.Value)
	case op.Kind == DeleteTag:
		s += " #" + op.Tags
	case op.Stale:
		s += fmt.Sprintf(" %q (stale)", op.Value)
	case op.Kind != Delete && op.Kind != Clear:
		s += fmt.Sprintf(" %q", op.Value)
	}
	s += fmt.Sprintf(" %v in %v", op.Outcome, (op.Return.At - op.Call.At).Round(time.Microsecond))
	if op.Err != nil {
		s += ": " + op.Err.Error()
	}
	return s
}

// A History records all calls of a run. It is safe for concurrent use.
type History struct {
	mu  sync.Mutex
	ops []*Op
}

func (h *History) add(ops ...*Op) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ops = append(h.ops, ops...)
}

// byKey groups the recorded calls by cache and key.
func (h *History) byKey() map[[2]string][]*Op {
	h.mu.Lock()
	defer h.mu.Unlock()
	keys := make(map[[2]string][]*Op)
	for _, op := range h.ops {
		k := [2]string{op.Cache, op.Key}
		keys[k] = append(keys[k], op)
	}
	return keys
}
