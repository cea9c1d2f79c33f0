package clock

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSuspendAfterWallClockIsSetBack(t *testing.T) {
	var slept time.Duration
	c := &System{suspend: func() time.Duration { return slept }}
	require.Equal(t, time.Second, c.elapsed(time.Second, -time.Hour))
	slept = time.Minute
	require.Equal(t, time.Second+slept, c.elapsed(time.Second, slept-time.Hour))
}
