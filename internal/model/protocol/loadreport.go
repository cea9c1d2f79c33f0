package protocol

import (
	"time"

	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// A LoadReport is the body of an OpLoadReport, in which a node tells a primary the
// state of the loads that it runs under a Claim or a Delegation. The reply is a
// LoadReportReply.
//
// A load ID identifies each load. It is Delegation.Flight for a delegated load, and
// the ID of the caller's attempt for a claimed load; see Claim.First.
type LoadReport struct {
	Cache   string
	Running []uint64 // IDs of the loads that are still running
	Overdue []uint64 // IDs of the claimed loads that have passed LoadTimeout or their caller's deadline
	Dropped []uint64 // IDs of the loads that have ended without a result
	Results []ReportedLoad
}

// A ReportedLoad is the outcome of one load in a LoadReport.
type ReportedLoad struct {
	Key    string
	LoadID uint64
	// Replaces is set instead of LoadID if the sender has reloaded an entry that it
	// cannot use. It is the version of that entry.
	Replaces version.Version
	Loaded   Loaded
	// Lease requests a near-copy lease on the entry that the primary makes from a
	// claimed load.
	Lease LeaseScope
}

// Encode returns the body of an OpLoadReport.
func (m *LoadReport) Encode(t *EntryCodec) []byte {
	size := 8 + len(m.Cache)
	for i := range m.Results {
		size += 80 + len(m.Results[i].Key) + len(m.Results[i].Loaded.Value)
	}
	b := wire.AppendString(make([]byte, 0, size), m.Cache)
	b = appendLoadIDs(appendLoadIDs(b, m.Running), m.Overdue)
	b = wire.AppendUvarint(appendLoadIDs(b, m.Dropped), uint64(len(m.Results)))
	for i := range m.Results {
		result := &m.Results[i]
		b = wire.AppendUint64(wire.AppendString(b, result.Key), result.LoadID)
		b = t.appendLoaded(AppendVersion(b, result.Replaces), &result.Loaded)
		b = wire.AppendByte(b, byte(result.Lease))
	}
	return b
}

// ReadLoadReport decodes the body of an OpLoadReport. The values alias
// body.
func ReadLoadReport(body []byte, t *EntryCodec) (LoadReport, error) {
	r := wire.NewReader(body)
	m := LoadReport{
		Cache: r.String(MaxCacheName), Running: readLoadIDs(&r), Overdue: readLoadIDs(&r), Dropped: readLoadIDs(&r),
	}
	for range r.Count(MaxDelegations, 20) {
		m.Results = append(m.Results, ReportedLoad{
			r.String(MaxKeyBytes), r.Uint64(), ReadVersion(&r), t.readLoaded(&r), readLeaseScope(&r),
		})
	}
	return m, r.End()
}

// A LoadReportReply is the reply to an OpLoadReport.
type LoadReportReply struct {
	Ended []uint64 // IDs of the running loads that the primary no longer needs
	Fills []ClaimedFill
	// TooLarge has an error for each reported value that the primary could not store
	// because of its size.
	TooLarge []error
}

// A ClaimedFill is the entry that a primary has made from the result of a claimed load.
type ClaimedFill struct {
	LoadID uint64
	Entry  Entry // has no value
	Grant  Grant // near-copy lease on Entry, if one was requested and granted
}

// Encode returns the reply to an OpLoadReport.
func (m *LoadReportReply) Encode(t *EntryCodec) []byte {
	b := make([]byte, 0, 8+96*len(m.Fills))
	b = wire.AppendUvarint(appendLoadIDs(b, m.Ended), uint64(len(m.Fills)))
	for i := range m.Fills {
		b = t.AppendEntry(wire.AppendUint64(b, m.Fills[i].LoadID), &m.Fills[i].Entry)
		b = m.Fills[i].Grant.Append(b)
	}
	b = wire.AppendUvarint(b, uint64(len(m.TooLarge)))
	for _, err := range m.TooLarge {
		b = wire.AppendString(b, TruncateText(err.Error()))
	}
	return b
}

// ReadLoadReportReply decodes the reply to an OpLoadReport.
func ReadLoadReportReply(body []byte, t *EntryCodec) (LoadReportReply, error) {
	r := wire.NewReader(body)
	m := LoadReportReply{Ended: readLoadIDs(&r)}
	for range r.Count(MaxDelegations, 28) {
		m.Fills = append(m.Fills, ClaimedFill{r.Uint64(), t.ReadEntry(&r), ReadGrant(&r)})
	}
	for range r.Count(MaxDelegations, 1) {
		m.TooLarge = append(m.TooLarge, &RemoteError{ErrTooLarge, r.String(MaxErrorText)})
	}
	return m, r.End()
}

// appendLoadIDs appends a list of load IDs.
func appendLoadIDs(b []byte, ids []uint64) []byte {
	b = wire.AppendUvarint(b, uint64(len(ids)))
	for _, id := range ids {
		b = wire.AppendUint64(b, id)
	}
	return b
}

// readLoadIDs decodes a list of load IDs.
func readLoadIDs(r *wire.Reader) (ids []uint64) {
	for range r.Count(MaxDelegations, 8) {
		ids = append(ids, r.Uint64())
	}
	return ids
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
		LoadPolicy: readLoadPolicy(r), Inputs: Inputs{t.readExpiry(r), readTagRows(r, MaxTagRows)},
		Err: ReadError(r), Value: r.Bytes(MaxValueBytes),
	}
}

// appendLimit appends a duration. All negative durations decode as -1.
func appendLimit(b []byte, d time.Duration) []byte {
	return wire.AppendDuration(b, min(max(d, -1), MaxTTL-1)+1)
}

func readLimit(r *wire.Reader) time.Duration { return readLifetime(r) - 1 }
