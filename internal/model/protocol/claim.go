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
	// ClaimOrWait waits for the key's load, and claims the key if there is no load or
	// the load is abandoned. It is used for a single key.
	ClaimOrWait
	// ClaimOnly claims the key, or fails with ErrUnclaimed if the key is being loaded.
	ClaimOnly
	// WaitOnly waits for the key's load. It fails with ErrUnclaimed if there is no load
	// or the load is abandoned.
	WaitOnly
)

// A ClaimRequest asks for the right to load a missing key.
type ClaimRequest struct {
	Mode    ClaimMode
	ID      uint64        // idempotency key; a repeated request gets the same claims
	Timeout time.Duration // lifetime of a claim
	// Tags are the tags that the loaded value will have. MoreTags is set if it may
	// have other tags too.
	Tags     Tags
	MoreTags bool
}

func (c *ClaimRequest) append(b []byte) []byte {
	if c == nil {
		return wire.AppendByte(b, uint8(NoClaim))
	}
	b = wire.AppendDuration(wire.AppendUint64(wire.AppendByte(b, uint8(c.Mode)), c.ID), c.Timeout)
	return wire.AppendBool(appendTags(b, c.Tags), c.MoreTags)
}

func readClaimRequest(r *wire.Reader) *ClaimRequest {
	mode := ClaimMode(r.Byte())
	if mode == NoClaim {
		return nil
	} else if mode > WaitOnly {
		r.Fail("unknown claim mode")
	}
	return &ClaimRequest{mode, r.Uint64(), readLifetime(r), readTags(r), r.Bool()}
}

// A Claim grants the right to load a key. Its holder sends DelegateReports to Owner.
//
// A Claim implements error, because it takes the place of an entry and is final: it
// passes through hedging, forwarding and batching like the error of a load.
type Claim struct {
	Owner  ring.Member
	Flight uint64 // ID of the load on Owner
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
