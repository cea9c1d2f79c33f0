package protocol

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/report"
)

// frozenClocks implements clocks with a time that never advances.
type frozenClocks struct{}

func (frozenClocks) Elapsed() time.Duration                  { return time.Hour }
func (frozenClocks) Wall(at time.Duration) time.Time         { return time.Unix(1_700_000_000, 0).Add(at) }
func (frozenClocks) WallOffset(uint64) (time.Duration, bool) { return 0, false }

// checkRoundTrip verifies that a decoded body survives being encoded and
// decoded again. It ignores bodies that fail to decode.
func checkRoundTrip[T any](t *testing.T, body []byte, read func([]byte) (T, error), write func(T) []byte) {
	v, err := read(body)
	if err != nil {
		return
	}
	decoded, err := read(write(v))
	require.NoError(t, err)
	require.Equal(t, v, decoded)
}

// FuzzBodies feeds arbitrary bytes to the decoder of every request and reply.
func FuzzBodies(f *testing.F) {
	for _, body := range goldenBodies() {
		f.Add(body)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		checkRoundTrip(t, b, ReadGet, func(g Get) []byte { return g.Append(nil) })
		checkRoundTrip(t, b, func(body []byte) ([]ring.Member, error) {
			r := wire.NewReader(body)
			return ReadOwners(&r), r.End()
		}, func(owners []ring.Member) []byte { return AppendOwners(nil, owners) })
		checkRoundTrip(t, b, ReadScan, func(s Scan) []byte { return s.Append(nil) })
		checkRoundTrip(t, b, func(b []byte) (ScanResponse, error) {
			entryCodec := NewEntryCodec(frozenClocks{}, 1)
			s, err := ReadScanResponse(b, &entryCodec)
			s.Entries = nil // expiry times do not round-trip exactly
			return s, err
		}, func(s ScanResponse) []byte { return s.Append(nil, nil) })
		checkRoundTrip(t, b, ReadReportRequest, func(q ReportRequest) []byte { return q.Append(nil) })
		checkRoundTrip(t, b, ReadPrepare, EncodePrepare)
		checkRoundTrip(t, b, ReadCompare, func(q Compare) []byte { return q.Append(nil) })
		checkRoundTrip(t, b, func(b []byte) ([]Verdict, error) { return ReadVerdicts(b, 2) }, EncodeVerdicts)
		checkRoundTrip(t, b, ReadSync, func(q Sync) []byte { return q.Append(nil) })
		checkRoundTrip(t, b, ReadOpIDs, EncodeOpIDs)
		checkRoundTrip(t, b, ReadText, EncodeText)
		checkRoundTrip(t, b, ReadDigest, EncodeDigest)
		checkRoundTrip(
			t,
			b,
			func(b []byte) ([]Rejection, error) { return ReadRejections(b, 8) },
			func(r []Rejection) []byte { return AppendRejections(nil, r) },
		)
		checkRoundTrip(t, b, func(b []byte) ([]NodeMeta, error) { return DecodeMembers(b, checkAddr) }, EncodeMembers)
		checkRoundTrip(
			t,
			b,
			func(b []byte) (*Group, error) { return ReadGroup(b, checkAddr) },
			func(g *Group) []byte { return g.Append(nil) },
		)
		checkRoundTrip(
			t,
			b,
			func(b []byte) (ConsensusLeaseRequest, error) { return ReadConsensusLeaseRequest(b, checkAddr) },
			func(q ConsensusLeaseRequest) []byte { return q.Append(nil) },
		)
		checkRoundTrip(t, b, ReadRaftMessage, func(m RaftMessage) []byte { return m.Append(nil) })
		checkRoundTrip(t, b, ReadRaftSnapshotPage, func(m RaftSnapshotPage) []byte { return m.Append(nil) })
		checkRoundTrip(t, b, ReadLogEntry, func(m LogEntry) []byte { return m.Append(nil) })
		checkRoundTrip(t, b, ReadLinearGet, func(m CacheKey) []byte { return m.Append(nil) })
		checkRoundTrip(t, b, ReadLinearWrite, func(m LinearWrite) []byte { return m.Append(nil) })
		checkRoundTrip(t, b, ReadLinearCommand, func(m LinearCommand) []byte { return m.Append(nil) })
		checkRoundTrip(t, b, ReadLinearScan, func(q LinearScan) []byte { return q.Append(nil) })
		checkRoundTrip(t, b, ReadLinearSnapshot, func(q LinearSnapshot) []byte { return q.Append(nil) })
		checkRoundTrip(t, b, ReadGroupQuery, func(q GroupQuery) []byte { return q.Append(nil) })
		checkRoundTrip(t, b,
			func(b []byte) (ConsensusLeaseResponse, error) { return ReadConsensusLeaseResponse(b, checkAddr) },
			func(a ConsensusLeaseResponse) []byte { return a.Append(nil) })
		checkRoundTrip(t, b,
			func(b []byte) (GroupStatus, error) { return ReadGroupStatus(b, checkAddr) },
			func(s GroupStatus) []byte { return s.Append(nil) })
		checkRoundTrip(t, b,
			func(b []byte) (GroupProposal, error) { return ReadGroupProposal(b, checkAddr) },
			func(p GroupProposal) []byte { return p.Append(nil) })
		checkRoundTrip(t, b, readAllWrites, func(writes []Write) []byte { return encodeWrites("users", 99, writes...) })
		checkRoundTrip(t, b, ReadGetMany, func(g GetMany) []byte { return g.Append(nil) })
		checkRoundTrip(t, b, ReadInvalidations, EncodeInvalidations)
		checkRoundTrip(t, b,
			func(b []byte) ([]int, error) { return ReadDeclined(b, 1000) },
			func(indexes []int) (reply []byte) {
				for _, index := range indexes {
					reply = AppendDeclined(reply, index)
				}
				return reply
			})
		checkRoundTrip(t, b, ReadRenewNearLease, EncodeRenewNearLease)
		checkRoundTrip(t, b, ReadPollNearLeases, EncodePollNearLeases)
		checkRoundTrip(t, b, ReadNearLeaseSummary, func(s NearLeaseSummary) []byte { return s.Append(nil) })
		checkRoundTrip(t, b, ReadDeleteTags, func(q DeleteTags) []byte { return q.Encode() })
		checkRoundTrip(t, b, ReadTimestamp, EncodeTimestamp)
		checkRoundTrip(t, b, ReadSyncTags, SyncTags.Encode)
		checkRoundTrip(t, b, ReadTagPage, func(p TagPage) []byte { return p.Encode() })
		checkRoundTrip(t, b, readEntry, encodeEntry)
		checkRoundTrip(t, b, func(b []byte) ([]Delegation, error) {
			return ReadDelegations(b, MaxBatchItems)
		}, EncodeDelegations)
		checkRoundTrip(t, b, func(b []byte) (Loaded, error) {
			l, err := readFirstResult(b)
			return Loaded{TTL: l.TTL, Expiry: l.Expiry, LoadPolicy: l.LoadPolicy, Inputs: l.Inputs}, err
		}, encodeResult)

		// The remaining decoders only have to return without panicking.
		_, _ = ReadLinearResponse(b)
		_, _ = ReadRenewals(b)
		_, _ = ReadEvicted(b)
		_, _ = ReadKeyQuery(b)
		_ = ReadConsistency(b).String()
		_, _, _, _ = ReadWatermark(b)
		_, _, _, _, _ = ReadClear(b)
		_, _ = ReadClearResponse(b)
		_, _ = ReadOutcomes(ReplyOK, b, 1)
		_, _ = ReadLimits(b)
		_, _ = ReadLoadReportReply(b, &EntryCodec{sampled: true})
		_, _ = ReadReport[report.Node](b)
		_, _ = ReadReport[report.Holder](b)
		_, _, _ = ReadExtendDeadline(b)
		_, _ = ReadVersions(b, 3)
		_, _, _ = ReadForward(b)
		_ = ReadUnreachable(b)
		_ = ErrorFromReply(ReplyError, b)
		entryCodec := NewEntryCodec(frozenClocks{}, 1)
		r, _, count := ReadApply(b)
		for range count {
			entryCodec.ReadItem(&r)
			if r.Err() != nil {
				break
			}
		}
		for r := wire.NewReader(b); r.Err() == nil && r.Len() > 0; {
			entryCodec.ReadSyncRecord(&r)
		}
	})
}

// TestMinLinearEntryBytes checks the constant that decoders use to bound the
// number of entries in a body. If it were too large, valid bodies would be
// rejected.
func TestMinLinearEntryBytes(t *testing.T) {
	require.Len(t, (&LinearEntry{}).Append(nil), minLinearEntryBytes)
}

func readAllWrites(body []byte) ([]Write, error) {
	r, _, _, count := ReadWrites(body)
	writes := make([]Write, count)
	for i := range writes {
		writes[i].Read(&r)
	}
	return writes, r.End()
}
