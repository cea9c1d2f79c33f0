package main

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

// A snapshot with stale values and deleted tags can be verified, listed and
// restored, and a stale value is never presented as fresh.
func TestSnapshotWithStaleValuesAndTags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		start := func() (*peercache.Node, *peercache.Cache[string]) {
			node := peercachetest.NewCluster(t, 1).Nodes[0]
			cache, err := peercache.New(node, "users", peercache.Options[string]{
				TTL: time.Minute, StaleIfError: time.Hour,
				Load: func(context.Context, string) (string, error) { return "", errors.New("no database") },
			})
			require.NoError(t, err)
			return node, cache
		}
		node, cache := start()
		written := time.Now()
		require.NoError(t, cache.Set(ctx, "old", "v"))
		time.Sleep(2 * time.Minute)
		require.NoError(t, cache.Set(ctx, "new", "v"))
		require.NoError(t, cache.Set(ctx, "tagged", "v", peercache.WithTags("t")))
		require.NoError(t, cache.DeleteTag(ctx, "t"))
		var file bytes.Buffer
		_, err := node.Snapshot(ctx, &file, snapshot.Options{})
		require.NoError(t, err)

		info, err := snapshot.Verify(bytes.NewReader(file.Bytes()))
		require.NoError(t, err)
		require.EqualValues(t, 2, info.Entries)
		r, err := snapshot.Open(bytes.NewReader(file.Bytes()))
		require.NoError(t, err)
		entries := make(map[string]snapshot.Entry)
		for e, err := range r.Entries() {
			require.NoError(t, err)
			entries[e.Key] = e
		}
		require.Len(t, entries, 2)
		require.True(t, entries["old"].Stale)
		require.False(t, entries["old"].Expires.After(time.Now()))
		require.WithinDuration(t, written.Add(61*time.Minute), entries["old"].StaleUntil, time.Second)
		require.False(t, entries["new"].Stale)
		require.WithinDuration(t, written.Add(3*time.Minute), entries["new"].Expires, time.Second)

		var out, errs strings.Builder
		require.Zero(t, run(ctx, []string{"cat", "-"}, bytes.NewReader(file.Bytes()), &out, &errs), errs.String())
		require.Regexp(t, `"old".*\tstale, kept as a fallback until`, out.String())
		require.Regexp(t, `"new".*\texpires .*, kept as a fallback until`, out.String())

		node, cache = start()
		time.Sleep(time.Second)
		_, err = node.Restore(ctx, &file, snapshot.RestoreOptions{})
		require.NoError(t, err)
		for key, want := range map[string]bool{"old": false, "new": true, "tagged": false} {
			_, ok, err := cache.Lookup(ctx, key)
			require.NoError(t, err)
			require.Equal(t, want, ok, key)
		}
		_, source, err := cache.GetWithSource(ctx, "old")
		require.NoError(t, err)
		require.Equal(t, peercache.SourceStale, source)
	})
}
