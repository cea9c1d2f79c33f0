package groupcache

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/golang/groupcache/groupcachepb"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"

	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// legacyTransport returns a Transport that simulates golang/groupcache peers.
// Each peer responds with its own address as the value.
func legacyTransport(t *testing.T) func(context.Context) http.RoundTripper {
	return func(context.Context) http.RoundTripper {
		return roundTripper(func(r *http.Request) (*http.Response, error) {
			w := httptest.NewRecorder()
			body, err := proto.Marshal(protoadapt.MessageV2Of(&pb.GetResponse{Value: []byte(r.URL.Host)}))
			require.NoError(t, err)
			w.Write(body)
			return w.Result(), nil
		})
	}
}

// After Set removes this process from the peer list, the next Get goes to the
// peers, even for keys cached locally. After Set adds it back, it loads keys
// itself.
func TestGetUsesLatestPeerList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		self := urlOf(addrOf(0))
		old := urlOf(addrOf(1))
		older := urlOf(addrOf(2))
		p := newProcess(t, peercachetest.NewNetwork(), self, nil)
		p.pool.Transport = legacyTransport(t)
		p.serve(p.pool)
		cold := 0
		next := func(want string, peers ...string) {
			t.Helper()
			p.pool.Set(peers...)
			cold++
			before := loads(p)
			for _, key := range []string{"kept", fmt.Sprint("cold", cold)} {
				value, err := p.get(key)
				require.NoError(t, err)
				if want == "" {
					require.Equal(t, "ECHO:"+key, value)
				} else {
					require.Equal(t, want, value)
				}
			}
			if want != "" {
				require.Equal(t, before, loads(p), "a client should not run the getter")
			}
		}
		next("", self)
		for range 3 {
			next(addrOf(1), old)
			next(addrOf(2), older)
			next("", self)
			next(addrOf(1), old)
			next("") // with no peers, keys are loaded locally
			next(addrOf(1), old)
			next("", self)
			time.Sleep(time.Minute)
		}
		p.mustGet("kept")
		before := loads(p)
		for range 3 {
			p.mustGet("kept")
		}
		require.Equal(t, before, loads(p), "a member should cache loaded values again")
		require.Equal(t, addrOf(0), p.node().Addr(), "the process should be a member again")
		require.NoError(t, p.pool.Err())
	})
}

// A member that removes itself from the peer list immediately stops loading
// keys, including keys that it still owns. Its cached keys are not reloaded.
func TestSetWithoutSelfInACluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := startCluster(t, 3)
		const keys = 100
		for i := range keys {
			all[i%3].mustGet(fmt.Sprint(i))
		}
		time.Sleep(time.Second)
		before := loads(all[2])
		all[2].pool.Set(urls(2)...)
		require.Empty(t, all[2].node().Addr(), "the process should become a client immediately")
		for i := range 2 * keys { // the second half of the keys is not cached
			all[2].mustGet(fmt.Sprint(i))
		}
		require.Equal(t, before, loads(all[2]))
		require.EqualValues(t, 2*keys, loads(all...))
		eventually(t, "member left", func() bool { return len(all[0].node().Members()) == 2 })
		waitConverged(t, all[:2]...)
		for i := range 2 * keys {
			all[2].mustGet(fmt.Sprint(i))
		}
		require.EqualValues(t, 2*keys, loads(all...))
	})
}

// No key is reloaded when Set changes the role faster than the process can join
// and leave the cluster.
func TestRapidRoleChanges(t *testing.T) {
	long.Test(t)
	for _, interval := range []time.Duration{0, time.Millisecond, 50 * time.Millisecond, 300 * time.Millisecond} {
		t.Run(interval.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				_, all := startCluster(t, 3)
				const keys = 50
				for i := range keys {
					all[i%3].mustGet(fmt.Sprint(i))
				}
				time.Sleep(time.Second)
				for i := range 7 {
					all[2].pool.Set(urls(2 + i%2)...)
					all[2].mustGet(fmt.Sprint(i))
					time.Sleep(interval)
				}
				eventually(t, "member left", func() bool { return len(all[0].node().Members()) == 2 })
				waitConverged(t, all[:2]...)
				all[2].pool.Set(urls(3)...)
				eventually(t, "member rejoined", func() bool { return len(all[0].node().Members()) == 3 })
				waitConverged(t, all...)
				for i := range keys {
					all[2].mustGet(fmt.Sprint(i))
				}
				require.EqualValues(t, keys, loads(all...))
			})
		})
	}
}
