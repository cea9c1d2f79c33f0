package status

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

func TestPageShowsStaleValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := peercachetest.NewCluster(t, 2).Nodes[0]
		users, err := peercache.New(node, "users", peercache.Options[string]{
			TTL: time.Second, StaleIfError: time.Hour, TTLJitter: 0.1,
			Load: func(context.Context, string) (string, error) { return "", errors.New("<no database>") },
		})
		require.NoError(t, err)
		require.NoError(t, users.Set(t.Context(), "k", "v"))
		time.Sleep(2 * time.Second)
		_, err = users.Get(t.Context(), "k")
		require.NoError(t, err)

		for _, keys := range []bool{false, true} {
			page := Handler(node, Options{Keys: keys})
			text := request(page, "GET", "/?cache=users&key=k", "Accept", "text/html").Body.String()
			for _, part := range []string{
				"<b>cache users is serving stale values", ">1 stale<", `"source stale">stale 100`,
				`"State">stale`, "expired; kept for", "TTLJitter 0.1",
			} {
				require.True(t, strings.Contains(text, part), part)
			}
			require.Equal(t, keys, strings.Contains(text, "&lt;no database&gt;"), "errors may contain keys")
		}
		for _, cache := range []string{"users", "other"} {
			text := request(Handler(node, Options{Keys: true, KeysOf: []string{cache}}), "GET", "/?json").Body.String()
			require.Equal(t, cache == "users", strings.Contains(text, "no database"), cache)
		}
		for _, part := range []string{`"StaleHits":1`, `"Refreshes":`, `"RefreshErrors":`, `"TagOverflows":0`} {
			require.Contains(t, Var(node).String(), part)
		}
	})
}
