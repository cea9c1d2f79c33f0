package snapshot_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/snapfile"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/snapshot"
)

var written = time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)

// fixedClock is a clock that always returns the same time.
type fixedClock struct{}

func (fixedClock) Elapsed() time.Duration                  { return time.Hour }
func (fixedClock) Wall(time.Duration) time.Time            { return written }
func (fixedClock) WallOffset(uint64) (time.Duration, bool) { return 0, false }

func versionAt(ms int) version.Version {
	return version.Version{Time: uint64(written.UnixMilli()+int64(ms)) << version.CounterBits, Incarnation: 7}
}

// file returns a snapshot with the given number of shards, entries per shard,
// and bytes per value. Every fourth entry is a tombstone.
func file(t testing.TB, secret string, shards, entries, size int) []byte {
	var b bytes.Buffer
	w, err := snapfile.NewWriter(&b, snapfile.Header{Node: "n", Time: written}, secret)
	require.NoError(t, err)
	random := rand.New(rand.NewPCG(1, 2))
	entryCodec := protocol.NewEntryCodec(fixedClock{}, 0)
	for n := range shards {
		s := &snapfile.Shard{Number: n, Time: written, VersionVector: []version.VectorEntry{{Origin: 7, UpTo: 9}}}
		s.Watermarks = protocol.SyncWatermarks{
			GC:    version.Watermarks{All: versionAt(1)},
			Clear: map[string]version.Version{"a": versionAt(2)},
		}
		for i := range entries {
			value := make([]byte, size)
			for k := range value {
				value[k] = byte(random.Uint32())
			}
			rec := &protocol.SyncRecord{Kind: protocol.SyncEntry, Cache: "a", Key: fmt.Sprint("k", n, ".", i)}
			rec.Entry = protocol.Entry{
				Order:   version.OfWrite(versionAt(i)),
				Value:   value,
				Expires: time.Hour + time.Minute,
			}
			if i%4 == 3 {
				rec.Entry.Flags = protocol.FlagTombstone
				rec.Entry.Value = nil
			}
			s.Add(entryCodec.AppendSyncEntry(nil, rec.Cache, []byte(rec.Key), 1, &rec.Entry), rec)
		}
		require.NoError(t, w.WriteShard(s))
	}
	require.NoError(t, w.Close())
	require.EqualValues(t, b.Len(), w.Written())
	return b.Bytes()
}

// read returns the keys in a snapshot, up to the first error.
func read(file []byte, secrets ...string) (keys []string, err error) {
	r, err := snapshot.Open(bytes.NewReader(file), secrets...)
	if err != nil {
		return nil, err
	}
	for e, err := range r.Entries() {
		if err != nil {
			return keys, err
		}
		keys = append(keys, e.Key)
	}
	return keys, nil
}

func TestEntries(t *testing.T) {
	r, err := snapshot.Open(bytes.NewReader(file(t, "", 1, 4, 3)))
	require.NoError(t, err)
	require.Equal(t, "n", r.Node())
	require.True(t, written.Equal(r.Time()))
	count := 0
	for e, err := range r.Entries() {
		require.NoError(t, err)
		require.Equal(t, "a", e.Cache)
		require.Equal(t, fmt.Sprint("k0.", count), e.Key)
		require.Len(t, e.Value, 3)
		require.True(t, e.Written.Equal(written.Add(time.Duration(count)*time.Millisecond)), e.Written)
		require.True(t, e.Expires.Equal(written.Add(time.Minute)), e.Expires)
		require.False(t, e.Loaded || e.Absent)
		count++
	}
	require.Equal(t, 3, count, "tombstones are skipped")
}

// TestLargeFiles covers entries that are larger than a block, blocks that end
// on a shard boundary, and blocks that contain many shards.
func TestLargeFiles(t *testing.T) {
	long.Test(t)
	for _, size := range []int{0, 1, 1000, 262144 / 4, 300_000, 1 << 20} {
		for _, secret := range []string{"", "the secret of a cluster"} {
			f := file(t, secret, 5, 9, size)
			keys, err := read(f, secret)
			require.NoError(t, err)
			require.Len(t, keys, 5*7)
			info, err := snapshot.Verify(bytes.NewReader(f), secret)
			require.NoError(t, err)
			require.Equal(t, 5, info.Shards)
			require.EqualValues(t, 35, info.Entries)
			require.EqualValues(t, 10, info.Tombstones)
			require.EqualValues(t, len(f), info.Bytes)
			require.True(t, info.Oldest.Equal(written))
			require.True(t, info.Newest.Equal(written.Add(8*time.Millisecond)))
		}
	}
}

func TestEveryFlippedByteIsDetected(t *testing.T) {
	for _, secret := range []string{"", "the secret of a cluster"} {
		f := file(t, secret, 3, 4, 10)
		all, err := read(f, secret)
		require.NoError(t, err)
		for i := range f {
			bad := slices.Clone(f)
			bad[i] ^= 1 << (i % 8)
			keys, err := read(bad, secret)
			require.Error(t, err, i)
			require.True(t, slices.Equal(all[:len(keys)], keys), i)
			_, err = snapshot.Verify(bytes.NewReader(bad))
			require.Error(t, err, i)
		}
	}
}

// TestTruncatedFile checks that a truncated file yields only complete shards
// and that the error reports the offset. It truncates a small file at every
// byte, and a file with many blocks at selected offsets.
func TestTruncatedFile(t *testing.T) {
	small := file(t, "the secret of a cluster", 3, 4, 10)
	for n := range small {
		keys, err := read(small[:n], "the secret of a cluster")
		require.Error(t, err, n)
		require.Zero(t, len(keys)%3, "only complete shards are returned")
	}
	f := file(t, "", 40, 4, 10_000)
	all, err := read(f)
	require.NoError(t, err)
	maxKeys := 0
	for n := 0; n < len(f); n += 1 + n/50 {
		keys, err := read(f[:n])
		require.Error(t, err, n)
		require.True(t, slices.Equal(all[:len(keys)], keys), n)
		require.Zero(t, len(keys)%3, "only complete shards are returned")
		maxKeys = max(maxKeys, len(keys))
		if damage, ok := errors.AsType[*snapshot.Damage](err); ok {
			require.EqualValues(t, n, damage.Offset)
			require.Equal(t, len(keys)/3, damage.Shards)
			require.Contains(
				t,
				err.Error(),
				fmt.Sprintf("truncated at byte %d, after %d intact shards", n, len(keys)/3),
			)
		} else {
			require.Less(t, n, 4, err)
		}
	}
	require.Greater(t, maxKeys, 60)
}

func TestSecrets(t *testing.T) {
	f := file(t, "the secret of a cluster", 3, 4, 10)
	// a shorter string could appear in the ciphertext by chance
	require.NotContains(t, string(f), "k0.0")
	_, err := read(f)
	require.ErrorContains(t, err, "secret is needed")
	_, err = read(f, "another secret")
	require.ErrorContains(t, err, "another secret")
	keys, err := read(f, "a new secret", "the secret of a cluster")
	require.NoError(t, err)
	require.Len(t, keys, 9)
	info, err := snapshot.Verify(bytes.NewReader(f))
	require.NoError(t, err, "checksums can be verified without the secret")
	require.EqualValues(t, 9, info.Entries)
}

func TestInvalidHeader(t *testing.T) {
	for _, text := range []string{"", "PCS", "PCS2 of a later version", "anything else"} {
		_, err := snapshot.Open(strings.NewReader(text))
		require.ErrorContains(t, err, "not a snapshot")
	}
	failed := errors.New("disk")
	_, err := snapshot.Verify(io.MultiReader(bytes.NewReader(file(t, "", 1, 1, 1)[:20]), failingReader{failed}))
	require.ErrorIs(t, err, failed)
}

type failingReader struct{ err error }

func (f failingReader) Read([]byte) (int, error) { return 0, f.err }

// withValidChecksums returns a copy of file in which every complete block has a
// correct checksum.
func withValidChecksums(file []byte) []byte {
	const magic, head, sum = 4, 10, 4
	file = slices.Clone(file)
	for at, number := magic, uint64(0); at+head <= len(file); number++ {
		end := at + head + int(binary.BigEndian.Uint32(file[at+6:]))
		if end+sum > len(file) {
			break
		}
		block := append(binary.BigEndian.AppendUint64(nil, number), file[at:end]...)
		binary.BigEndian.PutUint32(file[end:], crc32.Checksum(block, crc32.MakeTable(crc32.Castagnoli)))
		at = end + sum
	}
	return file
}

// FuzzOpen reads arbitrary bytes as a snapshot. It also tries each input with
// corrected block checksums, so that the fuzzer reaches the code after the
// checksum test.
func FuzzOpen(f *testing.F) {
	f.Add(file(f, "", 2, 4, 10))
	f.Add(file(f, "", 0, 0, 0))
	f.Add(file(f, "secret", 2, 4, 10))
	f.Fuzz(func(t *testing.T, b []byte) {
		for _, file := range [][]byte{b, withValidChecksums(b)} {
			keys, err := read(file, "secret")
			info, failed := snapshot.Verify(bytes.NewReader(file), "secret")
			require.Equal(t, err == nil, failed == nil)
			require.GreaterOrEqual(t, info.Entries, int64(len(keys)))
		}
	})
}
