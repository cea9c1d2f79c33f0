package protocol

import (
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// A ClaimMode tells a primary how to answer a caller that brings its own loader. The
// values are part of the wire format and must not change.
type ClaimMode uint8

const (
	// NoClaim is the mode of an ordinary read.
	NoClaim ClaimMode = iota
	// ClaimOrWait waits until the key has a result or can be claimed. It is used for a
	// single key.
	ClaimOrWait
	// ClaimOnly claims the key, or fails with ErrUnclaimed if the caller has to wait.
	ClaimOnly
	// WaitOnly waits for the key's result. It fails with ErrUnclaimed as soon as the
	// caller could claim any key of the request.
	WaitOnly
	// ResultOnly neither claims nor waits. It fails with ErrUnclaimed unless the key is
	// cached, or the load that the caller has waited for has ended.
	ResultOnly
)

// MayClaim reports whether a request in mode m can be answered with a Claim.
func (m ClaimMode) MayClaim() bool { return m == ClaimOrWait || m == ClaimOnly }

// A ClaimRequest asks for the right to load a missing key.
type ClaimRequest struct {
	Mode    ClaimMode
	ID      uint64 // idempotency key; a repeated request gets the same claims
	Call    uint64 // identifies a call or cohort across its requests; see load/resume.go
	Node    uint64 // incarnation of the callers' node
	Callers int    // number of callers that share the request; 1 to MaxDelegations
	// HedgeAfter is how long the callers wait for one attempt before they want another.
	HedgeAfter time.Duration
	Waited     time.Duration // how long the callers have already waited
	TimeLeft   time.Duration // time until the callers' deadline, or MaxTTL
	// Tags are the tags that the loaded value will have. MoreTags is set if it may
	// have other tags too.
	Tags     Tags
	MoreTags bool

	// OnWait, if not nil, is called when the primary makes the request wait for another
	// caller's load. It is not encoded; a remote primary sends ProgressWaiting instead.
	OnWait func()
}

// NotifyWait calls c.OnWait, if it is set. c may be nil.
func (c *ClaimRequest) NotifyWait() {
	if c != nil && c.OnWait != nil {
		c.OnWait()
	}
}

func (c *ClaimRequest) append(b []byte) []byte {
	if c == nil {
		return wire.AppendByte(b, uint8(NoClaim))
	}
	b = wire.AppendUint64(wire.AppendUint64(wire.AppendByte(b, uint8(c.Mode)), c.ID), c.Call)
	b = wire.AppendUint16(wire.AppendUint64(b, c.Node), uint16(c.Callers))
	b = wire.AppendDuration(wire.AppendDuration(wire.AppendDuration(b, c.HedgeAfter), c.Waited), c.TimeLeft)
	return wire.AppendBool(appendTags(b, c.Tags), c.MoreTags)
}

func readClaimRequest(r *wire.Reader) *ClaimRequest {
	mode := ClaimMode(r.Byte())
	if mode == NoClaim {
		return nil
	} else if mode > ResultOnly {
		r.Fail("unknown claim mode")
	}
	return &ClaimRequest{
		Mode: mode, ID: r.Uint64(), Call: r.Uint64(), Node: r.Uint64(), Callers: readCallers(r),
		HedgeAfter: readLifetime(r), Waited: readLifetime(r), TimeLeft: readLifetime(r),
		Tags: readTags(r), MoreTags: r.Bool(),
	}
}

func readCallers(r *wire.Reader) int { return min(max(int(r.Uint16()), 1), MaxDelegations) }

// A Claim grants the right to load a key. Its holder sends DelegateReports to Owner.
//
// A Claim implements error, because it takes the place of an entry and is final: it
// passes through hedging, forwarding and batching like the error of a load.
type Claim struct {
	Owner ring.Member
	// Count is the number of callers that may load the key. Their attempts have
	// consecutive IDs from First, which take the place of flight IDs in reports.
	First uint64
	Count int
}

// Error implements error.
func (*Claim) Error() string { return "peercache: the requester must load the key" }

// ErrUnclaimed is the answer to a ClaimRequest that gets neither a Claim nor a result.
var ErrUnclaimed = errors.New("peercache: key was not claimed")

// UnlessClaim returns err, or nil if err is a regular answer to a ClaimRequest.
func UnlessClaim(err error) error {
	if _, ok := errors.AsType[*Claim](err); ok || errors.Is(err, ErrUnclaimed) {
		return nil
	}
	return err
}
