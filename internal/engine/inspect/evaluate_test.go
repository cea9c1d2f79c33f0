package inspect

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/report"
)

// TestAuditToleratesNewerWriteInFlight starts with a write that is missing on
// both owners, as can happen during a partition. When a newer write then
// reaches only one owner, the audit must restart its grace period instead of
// reporting a mismatch.
func TestAuditToleratesNewerWriteInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		member := local.New(
			local.Options{
				Interval: time.Second,
				Timeout:  3 * time.Second,
				Log:      slog.New(slog.DiscardHandler),
				Clock:    clock.NewSystem(),
			},
		)
		// Reporting a mismatch would panic, because Inspector and OnMismatch
		// are nil.
		a := NewAuditor(AuditConfig{Local: member})
		states := func(first, second string) []report.Holder {
			return []report.Holder{
				{Owner: 1, Complete: true, Digest: "t", Written: first},
				{Owner: 2, Complete: true, Digest: "t", Written: second},
			}
		}
		w := &sample{version: "5"}
		time.Sleep(time.Second)
		a.evaluate(w, states("0", "0"))
		time.Sleep(member.Timeouts.Convergence)
		a.evaluate(w, states("7", "0"))
		require.False(t, w.reported)
		a.evaluate(w, states("7", "7"))
		require.EqualValues(t, 1, a.Stats()[0].Checked)
		require.Zero(t, a.Stats()[0].Mismatches)
	})
}
