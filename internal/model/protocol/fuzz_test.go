package protocol

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/report"
)

// stopped are clocks that stand still.
type stopped struct{}

func (stopped) Elapsed() time.Duration            { return time.Hour }
func (stopped) Wall(at time.Duration) time.Time   { return time.Unix(1_700_000_000, 0).Add(at) }
func (stopped) Lead(uint64) (time.Duration, bool) { return 0, false }

// again reads what a body that can be read is written as, which has to be the same.
func again[T any](t *testing.T, body []byte, read func([]byte) (T, error), write func(T) []byte) {
	v, err := read(body)
	if err != nil {
		return
	}
	back, err := read(write(v))
	require.NoError(t, err)
	require.Equal(t, v, back)
}

// FuzzBodies reads anything as the body of each request and reply.
func FuzzBodies(f *testing.F) {
	for _, body := range goldenBodies() {
		f.Add(body)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		again(t, b, ReadGet, func(g Get) []byte { return g.Append(nil) })
		again(t, b, ReadOwners, EncodeOwners)
		again(t, b, ReadScan, func(s Scan) []byte { return s.Append(nil) })
		again(t, b, func(b []byte) (Scanned, error) {
			timer := NewEntryCodec(stopped{}, 1)
			s, err := ReadScanned(b, &timer)
			s.Entries = nil // what is left of their time is not the same a moment later
			return s, err
		}, func(s Scanned) []byte { return s.Append(nil, nil) })
		again(t, b, ReadQuestion, func(q Question) []byte { return q.Append(nil) })
		again(t, b, ReadPrepare, EncodePrepare)
		again(t, b, ReadCompare, func(q Compare) []byte { return q.Append(nil) })
		again(t, b, func(b []byte) ([]Verdict, error) { return ReadVerdicts(b, 2) }, EncodeVerdicts)
		again(t, b, ReadSync, func(q Sync) []byte { return q.Append(nil) })
		again(t, b, ReadAttempts, EncodeAttempts)
		again(t, b, ReadText, EncodeText)
		again(t, b, ReadDigest, EncodeDigest)
		again(t, b, func(b []byte) ([]Refused, error) { return ReadRefused(b, 8) }, func(r []Refused) []byte { return AppendRefused(nil, r) })
		again(t, b, func(b []byte) ([]NodeMeta, error) { return DecodeMembers(b, checkAddr) }, EncodeMembers)
		again(t, b, func(b []byte) (*Group, error) { return ReadGroup(b, checkAddr) }, func(g *Group) []byte { return g.Append(nil) })
		again(t, b, func(b []byte) (Renewal, error) { return ReadLeaseRenewal(b, checkAddr) }, func(q Renewal) []byte { return q.Append(nil) })
		again(t, b, ReadHold, func(q Hold) []byte { return q.Append(nil) })
		again(t, b, ReadHeld, func(a Held) []byte { return a.Append(nil) })
		again(t, b, ReadFind, func(q Find) []byte { return q.Append(nil) })
		again(t, b, ReadKnown, EncodeKnown)
		again(t, b, ReadWant, func(q Want) []byte { return q.Append(nil) })
		again(t, b, func(b []byte) ([]ShardPage, error) { return ReadShardPages(b, MaxWanted) }, EncodeShardPages)
		again(t, b, ReadList, func(q List) []byte { return q.Append(nil) })
		again(t, b, ReadArchive, func(q Archive) []byte { return q.Append(nil) })
		again(t, b, ReadListed, func(a Listed) []byte { return a.Append(nil) })
		again(t, b, ReadLease, func(a Lease) []byte { return a.Append(nil) })
		again(t, b, readAllWrites, func(writes []Write) []byte { return bodyOfWrites("users", 99, writes...) })
		if load, cache, keys, err := ReadGetMany(b); err == nil {
			_, _, back, err := ReadGetMany(AppendGetMany(nil, load, cache, len(keys), slices.Values(keys)))
			require.NoError(t, err)
			require.Equal(t, keys, back)
		}

		// The others only have to end.
		_, _ = ReadAnswer(b)
		_, _ = ReadRenewals(b)
		_, _ = ReadEvicted(b)
		_ = ReadConsistency(b).String()
		_, _ = ReadChange(b)
		_, _ = ReadLent(b)
		_, _, _, _ = ReadShards(b)
		_, _, _, _, _ = ReadClear(b)
		_, _ = ReadCleared(b)
		_, _ = ReadOutcomes(ReplyOK, b, 1)
		_, _ = ReadLimits(b)
		_, _ = ReadReport[report.Node](b)
		_, _ = ReadReport[report.Holder](b)
		_, _, _ = ReadRenewal(b)
		_, _ = ReadVersions(b, 3)
		_, _, _ = ReadForward(b)
		_ = ReadUnreached(b)
		_ = FailureOf(ReplyError, b)
		timer := NewEntryCodec(stopped{}, 1)
		r, _, count := ReadApply(b)
		for range count {
			if timer.ReadItem(&r); r.Err() != nil {
				break
			}
		}
		for r := wire.NewReader(b); r.Err() == nil && r.Len() > 0; {
			timer.ReadSyncRecord(&r)
		}
	})
}

// TestLeastCell: a body with as many cells as fit can be read.
func TestLeastCell(t *testing.T) {
	require.Len(t, (&LinearEntry{}).Append(nil), leastCell)
}

func readAllWrites(body []byte) ([]Write, error) {
	r, _, _, count := ReadWrites(body)
	writes := make([]Write, count)
	for i := range writes {
		writes[i].Read(&r)
	}
	return writes, r.End()
}
