package groupcache

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/golang/groupcache/groupcachepb"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// newMisnamedProcess returns a process on host 0 whose pool is created with
// self instead of its real URL.
func newMisnamedProcess(t *testing.T, nw *peercachetest.Network, self string) *process {
	p := newProcess(t, nw, self, nil)
	p.addr = addrOf(0)
	p.pool.Configure(func(c *peercache.Config) { c.DialContext = nw.Host(p.addr).DialContext })
	p.pool.Transport = func(context.Context) http.RoundTripper {
		return &http.Transport{DialContext: nw.Host(p.addr).DialContext, DisableKeepAlives: true}
	}
	return p
}

// fastGetLimit is the maximum duration of a Get that does not wait for an
// unresponsive peer.
const fastGetLimit = time.Second

func mustGetFast(t *testing.T, p *process, key string) {
	t.Helper()
	start := time.Now()
	p.mustGet(key)
	require.Less(t, time.Since(start), fastGetLimit)
}

var wrongURLs = []string{
	":8000",
	"10.0.0.1:8000",
	"http://localhost:8000",
	"http://10.0.0.1",
	"https://cache.example:8000/",
	"",
	"me",
}

// A process whose self URL differs from its URL in the peer list serves Gets
// without delay, joins under the listed URL, and reports the mismatch in Err.
func TestDetectsSelfUnderOtherURL(t *testing.T) {
	for _, self := range wrongURLs {
		for _, serveFirst := range []bool{true, false} {
			t.Run(fmt.Sprintf("%q serveFirst %v", self, serveFirst), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					p := newMisnamedProcess(t, peercachetest.NewNetwork(), self)
					if serveFirst {
						p.serve(p.pool)
					}
					p.pool.Set(urls(1)...)
					mustGetFast(t, p, "a")
					if !serveFirst {
						p.serve(p.pool)
					}
					for i := range 20 {
						mustGetFast(t, p, fmt.Sprint(i))
					}
					eventually(t, "Err reports the URL mismatch", func() bool { return p.pool.Err() != nil })
					require.EqualError(
						t,
						p.pool.Err(),
						fmt.Sprintf(
							"groupcache: NewHTTPPool: self %q is not in the peer list, "+
								"but http://10.0.0.1:8000 is an address of this process; "+
								"pass the same URL to NewHTTPPool and Set",
							self,
						),
					)
					eventually(t, "process joined as a member", func() bool { return p.node().Addr() == addrOf(0) })
					p.mustGet("kept")
					before := loads(p)
					for range 5 {
						mustGetFast(t, p, "kept")
					}
					require.Equal(t, before, loads(p))

					p.pool.Set(self)
					p.pool.Set(urlOf(addrOf(1)))
					require.NoError(t, p.pool.Err(), "no error expected when the process is not listed")
				})
			})
		}
	}
}

// The getter returned by PickPeer also detects a request to its own process.
func TestPeerGetterDetectsSelf(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newMisnamedProcess(t, peercachetest.NewNetwork(), ":8000")
		p.pool.Set(urls(1)...)
		getter, ok := p.pool.PickPeer("k")
		require.True(t, ok)
		p.serve(p.pool)
		group := groupName
		key := "k"
		err := getter.Get(t.Context(), &pb.GetRequest{Group: &group, Key: &key}, new(pb.GetResponse))
		require.ErrorIs(t, err, errSelfRequest)
		require.Error(t, p.pool.Err())
		_, ok = p.pool.PickPeer("k")
		require.False(t, ok, "PickPeer should not pick this process")
		require.Zero(t, loads(p))
	})
}

// A process with the wrong self URL joins a cluster of correctly configured
// peers.
func TestMisnamedInACluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		all := []*process{newMisnamedProcess(t, nw, ":8000")}
		all[0].serve(all[0].pool)
		all[0].pool.Set(urls(3)...)
		for i := 1; i < 3; i++ {
			all = append(all, startProcess(t, nw, i, urls(3)...))
		}
		waitConverged(t, all...)
		for i := range 60 {
			all[i%3].mustGet(fmt.Sprint(i / 3))
		}
		require.EqualValues(t, 20, loads(all...))
		require.Positive(t, loads(all[0]))
		require.ErrorContains(t, all[0].pool.Err(), "http://10.0.0.1:8000 is an address of this process")
		require.NoError(t, all[1].pool.Err())
	})
}

// If the peer list identifies this process by an invalid URL, Gets still work
// and Err reports the problem.
func TestSelfIsNotAURL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newMisnamedProcess(t, peercachetest.NewNetwork(), ":8000")
		p.serve(p.pool)
		p.pool.Set(":8000")
		mustGetFast(t, p, "a")
		require.EqualError(
			t,
			p.pool.Err(),
			`groupcache: NewHTTPPool: self ":8000" is not a valid base URL; `+
				`use the URL at which peers reach this process, such as http://10.0.0.1:8000`,
		)
		p.pool.Set(":8000", urlOf(addrOf(1)))
		mustGetFast(t, p, "b")
		require.Error(t, p.pool.Err())
	})
}

// Gets do not deadlock when each process lists only the next process in a
// cycle.
func TestPeerListCycles(t *testing.T) {
	for n := 2; n <= 4; n++ {
		t.Run(fmt.Sprint(n), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nw := peercachetest.NewNetwork()
				var all []*process
				for i := range n {
					p := newProcess(t, nw, urlOf(addrOf(i)), nil)
					p.pool.Transport = func(context.Context) http.RoundTripper {
						return &http.Transport{DialContext: nw.Host(p.addr).DialContext, DisableKeepAlives: true}
					}
					p.pool.Set(urlOf(addrOf((i + 1) % n)))
					all = append(all, p.serve(p.pool))
				}
				for i := range 20 {
					mustGetFast(t, all[i%n], fmt.Sprint(i))
				}
				require.EqualValues(t, 20, loads(all...))
				var wg sync.WaitGroup
				for _, p := range all {
					wg.Go(func() { mustGetFast(t, p, "together") })
				}
				wg.Wait()
			})
		})
	}
}
