package cache

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

type (
	oldUser struct{ Name string }
	newUser struct {
		Name  string
		Email string
	}
	otherUser struct{ Total int }
)

// runMixedTypes opens the same cache with value type A on one member and B on
// another, and has each member read values that the other loaded. It returns
// the log output and the number of decode errors.
func runMixedTypes[A, B any](t *testing.T, a A, b B) (logged string, failures int64) {
	t.Helper()
	var log bytes.Buffer
	logger := slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
	failures = runMixedTypesWithLogger(t, logger, a, b)
	return log.String(), failures
}

// runMixedTypesWithLogger is like runMixedTypes, but uses the given logger,
// which may be nil.
func runMixedTypesWithLogger[A, B any](t *testing.T, logger *slog.Logger, a A, b B) (failures int64) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2, func(_ int, c *peercache.Config) { c.Logger = logger })
		as, err := peercache.New(c.Nodes[0], "users", peercache.Options[A]{
			Load: func(context.Context, string) (A, error) { return a, nil },
		})
		require.NoError(t, err)
		bs, err := peercache.New(c.Nodes[1], "users", peercache.Options[B]{
			Load: func(context.Context, string) (B, error) { return b, nil },
		})
		require.NoError(t, err)
		for i := range 10 {
			for range 2 {
				_, err := as.Get(ctx, fmt.Sprint(i))
				require.NoError(t, err)
				_, err = bs.Get(ctx, fmt.Sprint(i))
				require.NoError(t, err)
			}
		}
		synctest.Wait()
		failures = as.Stats().DecodeErrors + bs.Stats().DecodeErrors
		for _, n := range c.Nodes {
			n.Close()
		}
	})
	return failures
}

// TestTypeMismatchIsLogged checks that members that open a cache with
// incompatible value types log a warning, at most once per cache.
func TestTypeMismatchIsLogged(t *testing.T) {
	const warning = "cannot be decoded"
	for _, meet := range []func() (string, int64){
		func() (string, int64) { return runMixedTypes(t, "text", 7) },
		func() (string, int64) { return runMixedTypes(t, oldUser{"Ada"}, []int{1}) },
		func() (string, int64) { return runMixedTypes(t, oldUser{"Ada"}, otherUser{1}) },
		func() (string, int64) { return runMixedTypes(t, &oldUser{"Ada"}, otherUser{1}) },
	} {
		logged, failures := meet()
		require.NotZero(t, failures)
		count := strings.Count(logged, warning)
		require.True(t, count == 1 || count == 2, "want one warning per member at most: %s", logged)
		require.Contains(t, logged, "peer=")
		require.Contains(t, logged, "cache=users")
	}
}

// After a deploy, the values that the old release has loaded are plain misses. Its written values
// are lost, so they still count as errors.
func TestValuesOfRetiredReleaseAreNoErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 1)
		old, err := peercache.New(c.Nodes[0], "users", peercache.Options[oldUser]{})
		require.NoError(t, err)
		_, err = old.GetOrLoad(ctx, "loaded", func(context.Context) (oldUser, error) { return oldUser{"Ada"}, nil })
		require.NoError(t, err)
		require.NoError(t, old.Set(ctx, "written", oldUser{"Ada"}))
		time.Sleep(time.Second)
		users, err := peercache.New(c.Start(1), "users", peercache.Options[otherUser]{})
		require.NoError(t, err)
		c.WaitAgree()
		c.Shutdown(0)

		load := func(context.Context) (otherUser, error) { return otherUser{1}, nil }
		_, err = users.GetOrLoad(ctx, "loaded", load)
		require.NoError(t, err)
		require.Zero(t, users.Stats().DecodeErrors)
		_, err = users.GetOrLoad(ctx, "written", load)
		require.NoError(t, err)
		require.Positive(t, users.Stats().DecodeErrors)
	})
}

// TestTypeMismatchIsLoggedToDefaultLogger checks that the warning goes to
// slog's default logger if Config.Logger is nil. Otherwise the mismatch would
// go unnoticed, because undecodable values are simply reloaded.
func TestTypeMismatchIsLoggedToDefaultLogger(t *testing.T) {
	var log bytes.Buffer
	before := slog.Default()
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	defer slog.SetDefault(before)
	require.NotZero(t, runMixedTypesWithLogger(t, nil, "text", 7))
	require.Contains(t, log.String(), "cannot be decoded")
}

// TestAddedStructFieldIsCompatible checks that two versions of a struct that
// differ by an added field can read each other's values without a warning.
func TestAddedStructFieldIsCompatible(t *testing.T) {
	logged, failures := runMixedTypes(t, oldUser{"Ada"}, newUser{"Ada", "ada@example.com"})
	require.Zero(t, failures)
	require.NotContains(t, logged, "decoded")
	logged, failures = runMixedTypes(t, oldUser{}, newUser{Email: "ada@example.com"})
	require.Zero(t, failures)
	require.NotContains(t, logged, "decoded")
}
