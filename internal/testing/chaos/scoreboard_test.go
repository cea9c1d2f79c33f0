//go:build unix

package chaos

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestRepeatedLoadsAfterStall(t *testing.T) {
	for name, c := range map[string]struct {
		afterStall time.Duration
		isDirect   bool
		loads      int
		reloads    uint64
	}{
		"during the stall":        {0, false, 100, 0},
		"a few direct queries":    {getTimeout, true, maxRecoveryQueries, 0},
		"too many direct queries": {getTimeout, true, maxRecoveryQueries + 1, 1},
		"a lost value":            {getTimeout, false, 1, 1},
		"after the recovery":      {recoveryTime, true, 1, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := new(scoreboard)
				b.recordLoad(0, nil)
				b.stoppedUntil.Store(time.Now().UnixNano())
				time.Sleep(c.afterStall)
				for range c.loads {
					b.recordLoad(0, func() bool { return c.isDirect })
				}
				require.Equal(t, c.reloads, b.reloads())
			})
		})
	}
}
