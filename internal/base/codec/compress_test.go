package codec

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
)

// partlyRandom returns size bytes, of which the given percentage is random.
func partlyRandom(size, percent int) []byte {
	data := make([]byte, size)
	rand.NewChaCha8([32]byte{}).Read(data[:size*percent/100])
	return data
}

func TestCompress(t *testing.T) {
	for _, tt := range []struct {
		name       string
		data       []byte
		compressed bool
	}{
		{"too small", partlyRandom(1023, 0), false},
		{"smallest", partlyRandom(1024, 0), true},
		{"too large", partlyRandom(MaxCompressBytes+1, 0), false},
		{"saves a quarter", partlyRandom(4000, 72), true},
		{"saves too little", partlyRandom(4000, 81), false},
		{"random", partlyRandom(4000, 100), false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			stored, id := Compress(tt.data, CBORID)
			require.Equal(t, tt.compressed, id == CompressedID)
			require.Equal(t, len(tt.data), PlainLen(stored, id))
			data, id, err := Decompress(stored, id, len(tt.data))
			require.NoError(t, err)
			require.Equal(t, CBORID, id)
			require.Equal(t, tt.data, data)
		})
	}
}

// The format is part of the peer protocol and of snapshots.
func TestCompressedFormat(t *testing.T) {
	data, id, err := Decompress([]byte{2, 0, 2, 1 << 2, 'h', 'i'}, 8, 2)
	require.NoError(t, err)
	require.Equal(t, StringID, id)
	require.Equal(t, "hi", string(data))
}

func TestDecompressRejectsBadValues(t *testing.T) {
	const limit = 64 << 10
	valid, _ := Compress(partlyRandom(4000, 50), BytesID)
	large, _ := Compress(make([]byte, 64*limit), BytesID)
	for name, stored := range map[string][]byte{
		"empty":     nil,
		"only ID":   valid[:idBytes],
		"truncated": valid[:len(valid)-1],
		"nested":    append(binary.LittleEndian.AppendUint16(nil, CompressedID), valid[idBytes:]...),
		"oversized": large,
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, _, err := Decompress(stored, CompressedID, limit)
		runtime.ReadMemStats(&after)
		require.Error(t, err, name)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(32*limit), name)
	}
}

func FuzzDecompress(f *testing.F) {
	const limit = 1 << 16
	valid, _ := Compress(partlyRandom(2000, 10), BytesID)
	f.Add(valid)
	f.Fuzz(func(t *testing.T, input []byte) {
		if data, _, err := Decompress(input, CompressedID, limit); err == nil {
			require.Len(t, data, PlainLen(input, CompressedID))
			require.LessOrEqual(t, cap(data), limit)
		}
		plain := bytes.Repeat(input, 8)
		stored, id := Compress(plain, JSONID)
		data, id, err := Decompress(stored, id, len(plain))
		require.NoError(t, err)
		require.Equal(t, JSONID, id)
		require.Equal(t, plain, data)
	})
}
