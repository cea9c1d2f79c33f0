package postgres

import (
	"io"
	"log/slog"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestBlockedLogBlocksNoCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reader, writer := io.Pipe()
		q := newLogQueue(slog.New(slog.NewTextHandler(writer, nil)), "shop")
		q.Info("first")
		synctest.Wait()
		for range maxQueuedRecords + 3 {
			q.Info("later")
		}
		q.Close()

		go func() {
			<-q.flushed
			writer.Close()
		}()
		text, err := io.ReadAll(reader)
		require.NoError(t, err)
		require.Contains(t, string(text), `msg="log records dropped" slot=shop records=3`)
	})
}
