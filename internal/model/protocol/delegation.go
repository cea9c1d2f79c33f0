package protocol

import (
	"time"

	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// MaxDelegations is the maximum number of loads that are delegated to one
// request, so that their list fits in a progress reply.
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

// A DelegateReport is the body of an OpDelegatedResult, in which a node tells a
// primary the state of delegated loads. The reply is a DelegateReply.
type DelegateReport struct {
	Cache   string
	Running []uint64 // flights that are still being loaded
	Overdue []uint64 // claimed attempts that have passed LoadTimeout or their caller's deadline
	Dropped []uint64 // flights that ended without a result
	Results []DelegatedResult
}

// A DelegatedResult is the outcome of one delegated load.
type DelegatedResult struct {
	Key    string
	Flight uint64
	// Replaces is set instead of Flight if the sender has reloaded an entry that it
	// cannot use. It is the version of that entry.
	Replaces version.Version
	Loaded   Loaded
	// Lease requests a near-copy lease on the entry that the primary makes from a
	// claimed load.
	Lease LeaseScope
}

// Encode returns the body of an OpDelegatedResult.
func (m *DelegateReport) Encode(t *EntryCodec) []byte {
	size := 8 + len(m.Cache)
	for i := range m.Results {
		size += 80 + len(m.Results[i].Key) + len(m.Results[i].Loaded.Value)
	}
	b := wire.AppendString(make([]byte, 0, size), m.Cache)
	b = appendFlights(appendFlights(b, m.Running), m.Overdue)
	b = wire.AppendUvarint(appendFlights(b, m.Dropped), uint64(len(m.Results)))
	for i := range m.Results {
		result := &m.Results[i]
		b = wire.AppendUint64(wire.AppendString(b, result.Key), result.Flight)
		b = t.appendLoaded(AppendVersion(b, result.Replaces), &result.Loaded)
		b = wire.AppendByte(b, byte(result.Lease))
	}
	return b
}

// ReadDelegateReport decodes the body of an OpDelegatedResult. The values alias
// body.
func ReadDelegateReport(body []byte, t *EntryCodec) (DelegateReport, error) {
	r := wire.NewReader(body)
	m := DelegateReport{
		Cache: r.String(MaxCacheName), Running: readFlights(&r), Overdue: readFlights(&r), Dropped: readFlights(&r),
	}
	for range r.Count(MaxDelegations, 20) {
		m.Results = append(m.Results, DelegatedResult{
			r.String(MaxKeyBytes), r.Uint64(), ReadVersion(&r), t.readLoaded(&r), readLeaseScope(&r),
		})
	}
	return m, r.End()
}

// A DelegateReply is the reply to an OpDelegatedResult.
type DelegateReply struct {
	Ended []uint64 // running flights that the primary no longer needs
	Fills []ClaimedFill
	// TooLarge has an error for each reported value that the primary could not store
	// because of its size.
	TooLarge []error
}

// A ClaimedFill is the entry that a primary has made from the result of a claimed load.
type ClaimedFill struct {
	Flight uint64
	Entry  Entry // has no value
	Grant  Grant // near-copy lease on Entry, if one was requested and granted
}

// Encode returns the reply to an OpDelegatedResult.
func (m *DelegateReply) Encode(t *EntryCodec) []byte {
	b := make([]byte, 0, 8+96*len(m.Fills))
	b = wire.AppendUvarint(appendFlights(b, m.Ended), uint64(len(m.Fills)))
	for i := range m.Fills {
		b = t.AppendEntry(wire.AppendUint64(b, m.Fills[i].Flight), &m.Fills[i].Entry)
		b = m.Fills[i].Grant.Append(b)
	}
	b = wire.AppendUvarint(b, uint64(len(m.TooLarge)))
	for _, err := range m.TooLarge {
		b = wire.AppendString(b, TruncateText(err.Error()))
	}
	return b
}

// ReadDelegateReply decodes the reply to an OpDelegatedResult.
func ReadDelegateReply(body []byte, t *EntryCodec) (DelegateReply, error) {
	r := wire.NewReader(body)
	m := DelegateReply{Ended: readFlights(&r)}
	for range r.Count(MaxDelegations, 28) {
		m.Fills = append(m.Fills, ClaimedFill{r.Uint64(), t.ReadEntry(&r), ReadGrant(&r)})
	}
	for range r.Count(MaxDelegations, 1) {
		m.TooLarge = append(m.TooLarge, &RemoteError{ErrTooLarge, r.String(MaxErrorText)})
	}
	return m, r.End()
}

// appendFlights appends a list of flight IDs.
func appendFlights(b []byte, flights []uint64) []byte {
	b = wire.AppendUvarint(b, uint64(len(flights)))
	for _, id := range flights {
		b = wire.AppendUint64(b, id)
	}
	return b
}

// readFlights decodes a list of flight IDs.
func readFlights(r *wire.Reader) (flights []uint64) {
	for range r.Count(MaxDelegations, 8) {
		flights = append(flights, r.Uint64())
	}
	return flights
}

func (t *EntryCodec) appendLoaded(b []byte, l *Loaded) []byte {
	b = wire.AppendBool(wire.AppendBool(b, l.Absent), l.Withheld)
	b = wire.AppendUvarint(wire.AppendUint16(b, l.CodecID), uint64(l.Fingerprint))
	b = wire.AppendDuration(t.appendExpiry(appendLimit(b, l.TTL), l.Expiry), l.Idle)
	b = appendTagRows(t.appendExpiry(l.LoadPolicy.append(b), l.Inputs.LagEnd), l.Inputs.Tags)
	return wire.AppendBytes(AppendError(b, l.Err), l.Value)
}

func (t *EntryCodec) readLoaded(r *wire.Reader) Loaded {
	return Loaded{
		Absent: r.Bool(), Withheld: r.Bool(), CodecID: r.Uint16(), Fingerprint: Fingerprint(r.Uvarint()),
		TTL: readLimit(r), Expiry: t.readExpiry(r), Idle: readIdle(r),
		LoadPolicy: readLoadPolicy(r), Inputs: Inputs{t.readExpiry(r), readTagRows(r)},
		Err: ReadError(r), Value: r.Bytes(MaxValueBytes),
	}
}

// appendLimit appends a duration. All negative durations decode as -1.
func appendLimit(b []byte, d time.Duration) []byte {
	return wire.AppendDuration(b, min(max(d, -1), MaxTTL-1)+1)
}

func readLimit(r *wire.Reader) time.Duration { return readLifetime(r) - 1 }
