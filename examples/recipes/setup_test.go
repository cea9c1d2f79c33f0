package recipes

import (
	"context"
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/alexedwards/scs/v2"
	"github.com/go-co-op/gocron/v2"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/lock"
	"github.com/peercache/peercache/ratelimit"
)

// TestSetUp runs the set-up code of docs/RECIPES.md.
func TestSetUp(t *testing.T) {
	node, err := peercache.Start(t.Context(), peercache.Config{
		Consensus: consensus.New(consensus.Options{MinMembers: 1}),
	})
	require.NoError(t, err)
	defer node.Close()
	require.NoError(t, setUp(t, node))
}

func setUp(t *testing.T, node *peercache.Node) error {
	var handler http.Handler = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Cache-Control", "public, max-age=60")
		io.WriteString(w, "page")
	})
	writeReport := func(context.Context) error { return nil } // jobs_test.go tests the runs of a job.

	handler, err := CacheResponses(node, "pages", handler)
	if err != nil {
		return err
	}

	sessions := scs.New()
	if err := ShareSessions(node, sessions); err != nil {
		return err
	}
	handler = sessions.LoadAndSave(handler)

	limiter, err := ratelimit.New(node, "requests", 100, time.Minute)
	if err != nil {
		return err
	}
	defer limiter.Close()
	handler = Limit(limiter, handler)

	locks, err := lock.New(node, "jobs", 10*time.Second)
	if err != nil {
		return err
	}
	defer locks.Close()
	scheduler, err := gocron.NewScheduler()
	if err != nil {
		return err
	}
	defer scheduler.Shutdown()
	jobs := Jobs{Scheduler: scheduler, Locks: locks, Now: time.Now}
	if err := jobs.Add("report", "30 3 * * *", writeReport); err != nil {
		return err
	}
	scheduler.Start()

	// The Vary header of the outer middleware does not prevent caching.
	assert.Equal(t, "page", get(handler, "/").Body.String())
	pages, err := peercache.LookupCache[response](node, "pages")
	require.NoError(t, err)
	cached, err := pages.Len(t.Context())
	assert.Equal(t, 1, cached)
	return err
}
