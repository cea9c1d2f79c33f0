package protocol

import (
	"github.com/peercache/peercache/internal/model/wire"
)

// MaxDelegations is the maximum number of loads that are delegated to one
// request, so that their list fits in a progress reply. It also limits the callers
// that share a ClaimRequest, and each list in a LoadReport.
const MaxDelegations = 1 << 12

// A Delegation asks a requester to load one key on behalf of the key's primary.
type Delegation struct {
	Index  int    // position of the key in the request
	Flight uint64 // ID of the load on the primary
	// Batched is set if the key may share a loader call with other keys.
	Batched bool
	// Overlaps is set if the primary still needs an earlier load of the key.
	Overlaps bool
}

// EncodeDelegations returns the body of a ProgressDelegate reply.
func EncodeDelegations(all []Delegation) []byte {
	b := wire.AppendUvarint(nil, uint64(len(all)))
	for _, d := range all {
		b = wire.AppendUint64(wire.AppendUint16(b, uint16(d.Index)), d.Flight)
		b = wire.AppendBool(wire.AppendBool(b, d.Batched), d.Overlaps)
	}
	return b
}

// ReadDelegations decodes the body of a ProgressDelegate reply to a request for
// the given number of keys.
func ReadDelegations(body []byte, keys int) ([]Delegation, error) {
	r := wire.NewReader(body)
	all := make([]Delegation, r.Count(MaxDelegations, 12))
	for i := range all {
		all[i] = Delegation{int(r.Uint16()), r.Uint64(), r.Bool(), r.Bool()}
		if all[i].Index >= keys {
			r.Fail("delegation of an unknown key")
		}
	}
	return all, r.End()
}
