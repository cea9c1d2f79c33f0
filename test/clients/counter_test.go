package clients

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// incrementScript reads and writes with separate commands, so it loses counts
// unless the whole script is atomic.
const incrementScript = `
local n = tonumber(redis.call('GET', KEYS[1]) or '0') + 1
redis.call('SET', KEYS[1], n)
return n`

// TestScriptsLoseNoCount checks that every acknowledged increment counts exactly
// once, and every failed one at most once.
func TestScriptsLoseNoCount(t *testing.T) {
	long.Process(t)
	program := buildPeercache(t)
	t.Run(redisServer, func(t *testing.T) {
		require.Zero(t, countThroughScript(t, startReference(t, redisServer), []string{"hot"}, func() {}))
	})
	for mode, flags := range map[string][]string{
		"available":    nil,
		"linearizable": {"-linearizable", "-min-members", "2"},
	} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			members, addrs := startMembers(t, program, flags...)
			require.Zero(t, countThroughScript(t, addrs, []string{"hot"}, func() {}), "errors in a healthy cluster")

			// With this many keys, the killed member is almost certainly the
			// primary of some keys and a replica of other keys.
			var keys []string
			for i := range 16 {
				keys = append(keys, fmt.Sprint("counter-", i))
			}
			require.Positive(t, countThroughScript(t, addrs, keys, members[0].kill), "no client noticed the kill")
		})
	}
}

// countThroughScript increments the keys from eight clients, checks the totals,
// and returns the number of failed increments. The first client calls fault when
// it is half done. fault may stop the server at addrs[0].
func countThroughScript(t *testing.T, addrs, keys []string, fault func()) (failures int) {
	const clients, increments = 8, 100
	ctx, cancel := context.WithTimeout(t.Context(), hangTimeout)
	defer cancel()
	var servers []*redis.Client
	for _, addr := range addrs {
		// A retry after a lost reply could count twice.
		c := redis.NewClient(&redis.Options{Addr: addr, MaxRetries: -1, DialerRetries: 1, ReadTimeout: hangTimeout})
		defer c.Close()
		servers = append(servers, c)
	}

	var (
		mu      sync.Mutex
		replies = map[string][]int{}
		failed  = map[string]int{}
	)
	script := redis.NewScript(incrementScript)
	increment := func(c *redis.Client, key string) bool {
		n, err := script.Run(ctx, c, []string{key}).Int()
		mu.Lock()
		defer mu.Unlock()
		if err != nil {
			failed[key]++
			failures++
			if failures <= clients {
				t.Logf("%s: %v", key, err)
			}
			return false
		}
		replies[key] = append(replies[key], n)
		return true
	}
	var wg sync.WaitGroup
	for client := range clients {
		wg.Go(func() {
			server := client % len(servers)
			for i := range increments {
				if client == 0 && i == increments/2 {
					fault()
				}
				for ctx.Err() == nil && !increment(servers[server], keys[i%len(keys)]) {
					server = 1 + client%2
					time.Sleep(100 * time.Millisecond)
				}
			}
		})
	}
	wg.Wait()
	require.NoError(t, ctx.Err(), "the clients did not finish")

	for key, values := range replies {
		acknowledged := len(values)
		for _, c := range servers[1:] {
			final, err := c.Get(ctx, key).Int()
			require.NoError(t, err)
			assert.GreaterOrEqual(t, final, acknowledged, "%s lost an increment", key)
			assert.LessOrEqual(t, final, acknowledged+failed[key], "%s repeated an increment", key)
		}
		// A failed increment that took effect could hide a lost one in the total.
		slices.Sort(values)
		assert.Equal(t, acknowledged, len(slices.Compact(values)), "%s returned a value twice", key)
	}
	return failures
}
