package combine

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
)

// A distantCache is a Cache that reports a round-trip time of 100 ms for every key.
type distantCache struct {
	Cache
	sumsIncrements bool
}

func (c distantCache) SumsIncrements() bool { return c.sumsIncrements }

func (distantCache) RoundTrip(string) time.Duration { return 100 * time.Millisecond }

func TestQueueLimit(t *testing.T) {
	summing := distantCache{sumsIncrements: true}
	tests := []struct {
		name    string
		queue   queueKey
		timeout time.Duration // 0 for none
		want    time.Duration // 0 for no limit
	}{
		{"increment", queueKey{summing, "k", increment}, time.Second, 250 * time.Millisecond},
		{"decrement", queueKey{summing, "k", decrement}, time.Second, 250 * time.Millisecond},
		{"time for two writes", queueKey{summing, "k", increment}, 1200 * time.Millisecond, 0},
		{"no time for one write", queueKey{summing, "k", increment}, 500 * time.Millisecond, 0},
		{"no deadline", queueKey{summing, "k", increment}, 0, 0},
		{"touch", queueKey{summing, "k", touch}, time.Second, 0},
		{"increment that is not summed", queueKey{distantCache{}, "k", increment}, time.Second, 0},
	}
	synctest.Test(t, func(t *testing.T) {
		for _, test := range tests {
			ctx, cancel := context.WithTimeout(t.Context(), test.timeout)
			if test.timeout == 0 {
				ctx = t.Context()
			}
			limit, ok := queueLimit(ctx, test.queue)
			cancel()
			assert.Equal(t, test.want != 0, ok, test.name)
			if ok {
				assert.Equal(t, test.want, limit, test.name)
			}
		}
	})
}
