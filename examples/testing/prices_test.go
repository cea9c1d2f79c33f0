package prices

import (
	"context"
	"io"
	"net/http/httptest"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// shop is a fake Source that counts its calls.
type shop struct {
	mu    sync.Mutex
	cents int
	calls int
}

func (s *shop) Price(context.Context, string) (int, error) {
	time.Sleep(100 * time.Millisecond)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calls++
	return s.cents, nil
}

func (s *shop) set(cents int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cents = cents
}

// start runs the service on a three-node in-memory cluster.
func start(t *testing.T, source Source) (*peercachetest.Cluster, []*Prices) {
	c := peercachetest.NewCluster(t, 3)
	var all []*Prices
	for _, node := range c.Nodes {
		p, err := New(node, source)
		require.NoError(t, err)
		all = append(all, p)
	}
	return c, all
}

func requirePrice(t *testing.T, cents int, p *Prices) {
	t.Helper()
	got, err := p.Of(t.Context(), "tea")
	require.NoError(t, err)
	require.Equal(t, cents, got)
}

// TestPriceExpiresAfterADay uses a standalone node, which stops its periodic tasks
// while it is idle. A cluster would be much slower, because it would send a day of
// heartbeats.
func TestPriceExpiresAfterADay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node, err := peercache.Start(t.Context(), peercache.Config{})
		require.NoError(t, err)
		defer node.Close()
		tea := &shop{cents: 300}
		p, err := New(node, tea)
		require.NoError(t, err)

		requirePrice(t, 300, p)
		tea.set(350)
		time.Sleep(23 * time.Hour)
		requirePrice(t, 300, p)
		time.Sleep(time.Hour)
		requirePrice(t, 350, p)
	})
}

// TestPriceOverHTTP uses httptest.NewTestServer, whose network is in memory. The
// socket of httptest.NewServer would stop virtual time.
func TestPriceOverHTTP(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tea := &shop{cents: 300}
		_, all := start(t, tea)
		client := httptest.NewTestServer(t, all[0]).Client()
		get := func() string {
			response, err := client.Get("http://shop.example/?product=tea")
			require.NoError(t, err)
			defer response.Body.Close()
			body, err := io.ReadAll(response.Body)
			require.NoError(t, err)
			return string(body)
		}

		require.Equal(t, "300", get())
		tea.set(350)
		time.Sleep(time.Minute)
		require.Equal(t, "300", get())
		require.NoError(t, all[1].Changed(t.Context(), "tea"))
		require.Equal(t, "350", get())
	})
}

// TestPriceIsLoadedOnce checks that the source is called only once, even though
// every node reads the price and one node then crashes.
func TestPriceIsLoadedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tea := &shop{cents: 300}
		c, all := start(t, tea)
		for _, p := range all {
			requirePrice(t, 300, p)
		}
		time.Sleep(time.Second) // let the loaded price reach its replica
		c.Kill(0)
		requirePrice(t, 300, all[1])
		requirePrice(t, 300, all[2])
		require.Equal(t, 1, tea.calls)
	})
}

// TestPriceChangesDuringPartition checks that an isolated node sees a changed
// price soon after the partition heals.
func TestPriceChangesDuringPartition(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tea := &shop{cents: 300}
		c, all := start(t, tea)
		requirePrice(t, 300, all[2])
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
		time.Sleep(5 * time.Second)
		tea.set(350)
		require.NoError(t, all[0].Changed(t.Context(), "tea"))
		requirePrice(t, 350, all[1])
		c.Network.HealAll()
		c.WaitAgree()
		time.Sleep(2 * time.Second)
		requirePrice(t, 350, all[2])
	})
}
