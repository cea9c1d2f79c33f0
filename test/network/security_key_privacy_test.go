package network

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/lock"
	"github.com/peercache/peercache/peercachetest"
)

func TestErrorsAndLogsOmitKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const key = "s3cr3t"
		var log clustertest.LogRecorder
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus, func(_ int, cfg *peercache.Config) {
			cfg.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
		})
		check := func(err error) {
			t.Helper()
			require.Error(t, err)
			assert.NotContains(t, err.Error(), key)
		}
		ctx := t.Context()
		tooLong := strings.Repeat(key, 20_000)
		canceled, cancel := context.WithCancel(ctx)
		cancel()

		// The loader runs on one of these members, and the other members receive its
		// error.
		for _, cache := range clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: func(context.Context, string) (string, error) { panic("no database") },
		}) {
			check(clustertest.Err(cache.Get(ctx, key)))
			check(clustertest.Err(cache.Get(canceled, key)))
			check(clustertest.Err(cache.Refresh(canceled, key)))
			check(cache.Set(canceled, key, "v"))
			check(cache.Set(ctx, tooLong, "v"))
			check(cache.Set(ctx, key, "v", peercache.WithTags(tooLong)))
			check(cache.SetMany(canceled, map[string]string{key: "v"}))
			check(cache.Delete(canceled, key, key+"2"))
			check(cache.DeleteTag(canceled, key))
			check(cache.Touch(ctx, key, time.Hour))

			_, err := cache.GetMany(ctx, []string{key})
			check(err)
			failed, ok := errors.AsType[*peercache.KeysError](err)
			require.True(t, ok)
			require.Contains(t, failed.Errs, key)
		}

		// Map keys, in encoding and decoding errors.
		writer, err := peercache.New(c.Nodes[0], "maps", peercache.Options[map[string]any]{})
		require.NoError(t, err)
		check(writer.Set(ctx, key, map[string]any{key: struct{}{}}))
		require.NoError(t, writer.Set(ctx, key, map[string]any{key: "v"}))
		reader, err := peercache.New(c.Nodes[1], "maps", peercache.Options[map[int]string]{})
		require.NoError(t, err)
		check(clustertest.Err(reader.Get(ctx, key)))

		locker, err := lock.New(c.Nodes[0], "locks", time.Minute)
		require.NoError(t, err)
		check(clustertest.Err(locker.Lock(canceled, key)))
		check(clustertest.Err(locker.TryLock(ctx, tooLong)))
		check(clustertest.Err(locker.Once(canceled, key, time.Minute)))
		check(clustertest.Err(locker.Once(ctx, tooLong, time.Minute)))
		locker.Close()
		check(clustertest.Err(locker.Lock(ctx, key)))

		_, _, err = clustertest.NewStore(t, c.StartClient(), "sessions").Lookup(canceled, key)
		check(err)

		require.NotEmpty(t, log.Matching("panic in a loader"))
		require.NotEmpty(t, log.Matching("cannot be decoded"))
		require.Empty(t, log.Matching(key))
	})
}
