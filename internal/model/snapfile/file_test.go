package snapfile

import (
	"bytes"
	"io"
	"math/rand/v2"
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
