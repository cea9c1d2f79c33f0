package repair

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/peer"
)

func TestDeflate(t *testing.T) {
	random := make([]byte, 64<<10)
	rng := rand.NewChaCha8([32]byte{1})
	rng.Read(random)
	for name, body := range map[string][]byte{
		"empty": {}, "small": []byte("hello"), "even": bytes.Repeat([]byte("value "), 10_000), "random": random,
	} {
		t.Run(name, func(t *testing.T) {
			sent := deflate(body)
			require.LessOrEqual(t, len(sent), len(body)+1, "an incompressible body must be sent uncompressed")
			got, err := inflate(sent, len(body))
			require.NoError(t, err)
			require.Equal(t, body, append([]byte{}, got...))
		})
	}
	require.Less(t, len(deflate(bytes.Repeat([]byte("value "), 10_000))), 1000)
}

// inflate checks the declared size of a peer's page before it allocates memory.
func TestInflateIsBounded(t *testing.T) {
	body := make([]byte, 1<<20)
	sent := deflate(body)
	_, err := inflate(sent, len(body)-1)
	require.ErrorIs(t, err, peer.ErrPageTooLarge, "the declared size exceeds the limit")
	lying := append(wire.AppendUvarint([]byte{bodyDeflated}, 1000), sent[4:]...)
	_, err = inflate(lying, len(body))
	require.ErrorIs(t, err, peer.ErrMalformedPage, "the body is larger than its declared size")
	_, err = inflate([]byte{7}, 100)
	require.ErrorIs(t, err, peer.ErrMalformedPage)
	_, err = inflate(nil, 100)
	require.ErrorIs(t, err, peer.ErrMalformedPage)
}

func FuzzInflate(f *testing.F) {
	f.Add(deflate(bytes.Repeat([]byte("value "), 2000)))
	f.Add(deflate([]byte("hello")))
	f.Fuzz(func(t *testing.T, body []byte) {
		const limit = 1 << 16
		if got, err := inflate(body, limit); err == nil && body[0] == bodyDeflated {
			require.LessOrEqual(t, len(got), limit)
		}
	})
}
