//go:build unix

package chaos

import (
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWrongReadLeavesEvidence(t *testing.T) {
	s := startService(t)
	var log strings.Builder
	s.log = newLogger(&log, "peer-0")
	ctx := t.Context()
	key := sessionKey(firstSession)

	// The second write is acknowledged, but never reaches the cache.
	seq := s.beginWrite(key, firstSession)
	s.endWrite(key, firstSession, seq, s.sessions.Set(ctx, key, "1"))
	seq = s.beginWrite(key, firstSession)
	s.endWrite(key, firstSession, seq, nil)
	require.NoError(t, s.readSession(ctx, firstSession))
	require.Equal(t, Report{Stale: 1}, s.board.counts().report)

	lines := regexp.MustCompile(".* key="+key+" .*").FindAllString(log.String(), -1)
	want := [][]string{
		{"write began", "seq=1"},
		{"write ended", "seq=1"},
		{"write began", "seq=2"},
		{"write ended", "seq=2"},
		{"the value is 1; write 2 was acknowledged", "began=", s.node.Self().Name, "TableDigest"},
		{"owner after a wrong read", "version", "digest"},
	}
	require.Len(t, lines, len(want))
	for i, parts := range want {
		for _, part := range parts {
			require.Contains(t, lines[i], part)
		}
	}
}
