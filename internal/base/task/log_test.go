package task

import (
	"log/slog"
	"runtime"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"
)

// A testLog collects the lines that pass through a LogQueue.
type testLog struct {
	*slog.Logger
	queue LogQueue
	first func()
	lines []string
}

// newTestLog logs one record, for which the handler calls first.
func newTestLog(first func()) *testLog {
	l := &testLog{first: first}
	l.Logger = l.queue.Logger(slog.New(slog.NewTextHandler(l, nil)))
	l.Info("first")
	synctest.Wait()
	return l
}

func (l *testLog) Write(line []byte) (int, error) {
	l.lines = append(l.lines, string(line))
	if len(l.lines) == 1 {
		l.first()
	}
	return len(line), nil
}

func sleepBriefly() { time.Sleep(time.Millisecond) }

func TestLogQueueReportsDroppedRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestLog(sleepBriefly)
		for i := range maxQueuedRecords + 5 {
			l.With("node", "a").Info("wanted", "i", i)
			l.Debug("ignored")
		}
		l.queue.Close()
		require.EqualValues(t, 5, l.queue.Dropped())
		require.Len(t, l.lines, 2+maxQueuedRecords)
		require.Contains(t, l.lines[1], `WARN msg="log records dropped" node=a records=5`)
		require.Contains(t, l.lines[2], "i=5\n")
	})
}

func TestLogQueueCopiesStrings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newTestLog(sleepBriefly)
		buffer := []byte("old")
		l.WithGroup("g").Info("borrowed", "text", unsafe.String(&buffer[0], len(buffer)))
		copy(buffer, "new")
		l.queue.Close()
		require.Contains(t, l.lines[1], "g.text=old")
	})
}

func TestLogQueueContinuesAfterPanicOrGoexit(t *testing.T) {
	for _, end := range []func(){func() { panic("handler") }, runtime.Goexit} {
		synctest.Test(t, func(t *testing.T) {
			l := newTestLog(end)
			l.Info("second")
			l.queue.Close()
			require.Len(t, l.lines, 2)
		})
	}
}

func TestLogQueueIsSilentAfterClose(t *testing.T) {
	for blocked, lines := range map[time.Duration]int{0: 2, time.Minute: 1} {
		synctest.Test(t, func(t *testing.T) {
			l := newTestLog(func() { time.Sleep(blocked) })
			l.Info("queued")
			start := time.Now()
			l.queue.Close()
			l.queue.Close()
			require.Equal(t, min(blocked, CloseGrace), time.Since(start))
			l.Info("late")
			time.Sleep(time.Hour)
			require.Len(t, l.lines, lines)
		})
	}
}
