package snapfile

import (
	"bytes"
	"encoding/binary"
	"io"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
)

const testSecret = "a secret that is long enough"

// writeFile returns a file with one shard for each of values.
func writeFile(t *testing.T, secret string, values ...[]byte) []byte {
	var file bytes.Buffer
	w, err := NewWriter(&file, Header{Node: "a", Time: time.Unix(1000, 0)}, secret)
	require.NoError(t, err)
	codec := protocol.NewEntryCodec(fileTime(0), 1)
	for i, value := range values {
		s := &Shard{Number: i, Time: time.Unix(1000, 0)}
		rec := &protocol.SyncRecord{Cache: "users", Key: "42", Entry: protocol.Entry{Value: value}}
		s.Add(codec.AppendSyncEntry(nil, rec.Cache, []byte(rec.Key), 0, &rec.Entry), rec)
		require.NoError(t, w.WriteShard(s))
	}
	require.NoError(t, w.Close())
	return file.Bytes()
}

// readFile returns the values in a file, up to the first error.
func readFile(file []byte, secrets ...string) (values [][]byte, err error) {
	r, err := NewReader(bytes.NewReader(file), secrets...)
	for err == nil {
		var s *Shard
		if s, err = r.Next(); err == nil {
			for rec := range s.All() {
				values = append(values, slices.Clone(rec.Entry.Value))
			}
		}
	}
	if err == io.EOF {
		return values, nil
	}
	return values, err
}

func TestRoundTrip(t *testing.T) {
	incompressible := make([]byte, 2*maxBlockSize+1)
	_, _ = rand.NewChaCha8([32]byte{}).Read(incompressible)
	want := [][]byte{[]byte("small"), incompressible, bytes.Repeat([]byte("x"), maxBlockSize)}
	for _, secret := range []string{"", testSecret} {
		got, err := readFile(writeFile(t, secret, want...), testSecret)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
}

func TestEncryptedFileNeedsItsSecret(t *testing.T) {
	file := writeFile(t, testSecret, []byte("confidential"))
	require.NotContains(t, string(file), "confidential")
	_, err := readFile(file)
	require.ErrorIs(t, err, errEncrypted)
	_, err = readFile(file, "another secret")
	require.ErrorIs(t, err, errWrongSecret)
	_, err = readFile(file, "another secret", testSecret)
	require.NoError(t, err)
}

func TestEveryChangeAndTruncationIsDetected(t *testing.T) {
	file := writeFile(t, "", []byte("first"), []byte("second"))
	for i := range file {
		_, err := readFile(file[:i])
		require.ErrorIs(t, err, ErrTruncated, "cut at %d", i)

		changed := slices.Clone(file)
		changed[i] ^= 1
		_, err = readFile(changed)
		require.Error(t, err, "changed at %d", i)
	}
}

// writeTagFile returns a file in which each page is followed by an empty shard.
func writeTagFile(t *testing.T, secret string, pages ...protocol.TagDeletions) []byte {
	var file bytes.Buffer
	w, err := NewWriter(&file, Header{Node: "a", Time: time.Unix(1000, 0)}, secret)
	require.NoError(t, err)
	for i := range pages {
		require.NoError(t, w.WriteTags(&pages[i]))
		require.NoError(t, w.WriteShard(&Shard{Number: i, Time: time.Unix(1000, 0)}))
	}
	require.NoError(t, w.Close())
	return file.Bytes()
}

// readTagFile returns the pages of the tag table in a file, up to the first error.
func readTagFile(file []byte, secrets ...string) (pages []protocol.TagDeletions, err error) {
	r, err := NewReader(bytes.NewReader(file), secrets...)
	for err == nil {
		var s *Shard
		if s, err = r.Next(); err == nil && s.TagDeletions != nil {
			pages = append(pages, *s.TagDeletions)
		}
	}
	if err == io.EOF {
		return pages, nil
	}
	return pages, err
}

func TestTagPagesRoundTrip(t *testing.T) {
	// Write enough pages to cross a block boundary.
	want := make([]protocol.TagDeletions, maxBlockSize/(16*protocol.MaxTagRows)+2)
	random := rand.New(rand.NewPCG(1, 2))
	for i := range want {
		want[i].Watermarks = []protocol.TagWatermark{{Seq: uint64(i)}}
		for range protocol.MaxTagRows {
			row := protocol.TagRow{Tag: protocol.Tag(random.Uint64()), DeletedAt: random.Uint64()}
			want[i].Rows = append(want[i].Rows, row)
		}
	}
	for _, secret := range []string{"", testSecret} {
		file := writeTagFile(t, secret, want...)
		got, err := readTagFile(file, testSecret)
		require.NoError(t, err)
		require.Equal(t, want, got)

		// A truncated file yields the pages of its intact blocks.
		got, err = readTagFile(file[:len(file)-1000], testSecret)
		require.ErrorIs(t, err, ErrTruncated)
		require.NotEmpty(t, got)
		require.Equal(t, want[:len(got)], got)
	}
}

func TestDamagedTagPageIsDetected(t *testing.T) {
	file := writeTagFile(t, "", protocol.TagDeletions{Rows: []protocol.TagRow{{Tag: 2, DeletedAt: 3}}})
	for i := range file {
		_, err := readTagFile(file[:i])
		require.ErrorIs(t, err, ErrTruncated, "cut at %d", i)
	}
	tooLong := protocol.TagDeletions{Rows: make([]protocol.TagRow, protocol.MaxTagRows+1)}
	_, err := readTagFile(writeTagFile(t, "", tooLong))
	require.ErrorAs(t, err, new(*Damage))
}

// Anyone can recompute a checksum, so the cipher must also detect every change.
func TestEveryBlockIsAuthenticated(t *testing.T) {
	file := writeFile(t, testSecret, []byte("value"))
	require.NotEqual(t, file, writeFile(t, testSecret, []byte("value")), "each file needs its own salt")
	for number, start := uint64(0), len(magic); start < len(file); number++ {
		end := start + blockHeaderSize + int(binary.BigEndian.Uint32(file[start+6:]))
		for i := start; i < end; i++ {
			changed := slices.Clone(file)
			changed[i] ^= 1
			binary.BigEndian.PutUint32(changed[end:], checksum(number, changed[start:end]))
			_, err := readFile(changed, testSecret)
			require.Error(t, err, "block %d, byte %d", number, i-start)
		}
		start = end + checksumSize
	}
}

func TestEmptySecretAuthenticatesNothing(t *testing.T) {
	secrets := []string{"", testSecret}
	require.Error(t, new(Header).CheckEncrypted(secrets))
	payload, _, err := new(Header).encode(testSecret)
	require.NoError(t, err)
	signed := payload[:len(payload)-gcmTagSize]
	aead, err := newCipher("", signed)
	require.NoError(t, err)
	_, _, err = readHeader(aead.Seal(signed, nonce(0), nil, signed), secrets)
	require.ErrorIs(t, err, errWrongSecret)
}

func TestDeclaredSizeIsNotAllocated(t *testing.T) {
	var before, after runtime.MemStats
	r := fieldReader{src: bytes.NewReader([]byte("short"))}
	runtime.ReadMemStats(&before)
	r.bytes(64 << 20)
	runtime.ReadMemStats(&after)
	require.Error(t, r.err)
	require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(8*maxBlockSize))
}

func TestReaderReadsOneShardAtATime(t *testing.T) {
	value := make([]byte, maxBlockSize)
	r, err := NewReader(bytes.NewReader(writeFile(t, "", value, value, value, value)))
	require.NoError(t, err)
	_, err = r.Next()
	require.NoError(t, err)
	require.EqualValues(t, 3, r.blocks.blocks, "the header and the two blocks of the first shard")
}
