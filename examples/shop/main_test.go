package main

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/long"
)

func TestMain(m *testing.M) {
	if slices.Contains(os.Args, "-http") { // The demonstration has started this process.
		main()
		return
	}
	m.Run()
}

func TestKillAndRollingRestart(t *testing.T) {
	long.Test(t)
	require.NoError(t, runDemo(t.Context()))
}

// startShop returns a shop on a single node. It cannot run in virtual time, because
// scs.New starts a goroutine that never ends.
func startShop(t *testing.T) *shop {
	db, err := openDatabase(t.Context(), filepath.Join(t.TempDir(), "shop.db"))
	require.NoError(t, err)
	t.Cleanup(func() { db.Close() })
	node, err := peercache.Start(t.Context(), peercache.Config{Consensus: consensus.New(consensus.Options{})})
	require.NoError(t, err)
	t.Cleanup(func() { node.Close() })
	s, err := newShop(node, db)
	require.NoError(t, err)
	return s
}

func TestOrdersAreLimited(t *testing.T) {
	handler := startShop(t).handler()
	post := func(path, cookie string) *httptest.ResponseRecorder {
		r := httptest.NewRequest(http.MethodPost, path, nil)
		w := httptest.NewRecorder()
		r.Header.Set("Cookie", cookie)
		handler.ServeHTTP(w, r)
		return w
	}
	cookie := post("/login/ada", "").Header().Get("Set-Cookie")
	for range ordersPerHour {
		require.Equal(t, http.StatusOK, post("/orders/tea", cookie).Code)
	}
	denied := post("/orders/tea", cookie)
	require.Equal(t, http.StatusTooManyRequests, denied.Code)
	require.NotEmpty(t, denied.Header().Get("Retry-After"))
}

// The second call asks for a tick whose job has already finished.
func TestEachTickHasOneReport(t *testing.T) {
	s := startShop(t)
	now := time.Now()
	for _, tick := range []time.Time{now, now, now.Add(jobInterval)} {
		require.NoError(t, s.report(t.Context(), tick))
	}
	var reports int
	require.NoError(t, s.db.QueryRowContext(t.Context(), "SELECT count(*) FROM reports").Scan(&reports))
	require.Equal(t, 2, reports)
}
