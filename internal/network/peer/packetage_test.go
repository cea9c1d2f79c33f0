package peer

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestStalePacketsAreRejected(t *testing.T) {
	var age packetAge
	at := func(sent, arrived time.Duration) bool {
		packet, ok := age.fresh(arrived, timestampPacket(sent, []byte("news")))
		require.Equal(t, "news", string(packet))
		return ok
	}
	const apart = 10 * time.Hour // offset between the sender's and the receiver's clocks
	require.True(t, at(apart, 5*time.Second))
	require.True(t, at(apart+time.Second, 6*time.Second+time.Millisecond))
	require.True(t, at(apart+2*time.Second, 7*time.Second+maxPacketAge))
	require.False(t, at(apart+2*time.Second, 7*time.Second+maxPacketAge*11/10), "a delayed packet should be stale")
	require.False(t, at(apart+3*time.Second, 5*time.Minute))
	require.True(
		t,
		at(apart+5*time.Minute, 5*time.Minute+5*time.Second),
		"a new packet should be fresh after stale packets",
	)
	_, ok := age.fresh(0, []byte("short"))
	require.False(t, ok)
}

func TestPacketsFromSlowClockStayFresh(t *testing.T) {
	for _, rate := range []float64{0.9999, 0.96} {
		var age packetAge
		for now := time.Duration(0); now < 24*time.Hour; now += time.Minute {
			_, ok := age.fresh(now, timestampPacket(time.Duration(rate*float64(now)), nil))
			require.True(t, ok, "rate %v, after %v", rate, now)
		}
	}
}
