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

// oldPeers is a Transport behind which old processes answer, each with its host.
func oldPeers(t *testing.T) func(context.Context) http.RoundTripper {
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

// The Get after a Set that leaves this process out asks the others, also for what
// this process holds; after one that names it again it loads by itself.
func TestNextGetGoesByTheLastSet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		self, old, older := urlOf(addrOf(0)), urlOf(addrOf(1)), urlOf(addrOf(2))
		p := newProcess(t, peercachetest.NewNetwork(), self, nil)
		p.pool.Transport = oldPeers(t)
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
				require.Equal(t, before, loads(p), "nothing is loaded here")
			}
		}
		next("", self)
		for range 3 {
			next(addrOf(1), old)
			next(addrOf(2), older)
			next("", self)
			next(addrOf(1), old)
			next("") // no member is to be asked
			next(addrOf(1), old)
			next("", self)
			time.Sleep(time.Minute)
		}
		p.mustGet("kept")
		before := loads(p)
		for range 3 {
			p.mustGet("kept")
		}
		require.Equal(t, before, loads(p), "it keeps again what it loads")
		require.Equal(t, addrOf(0), p.node().Addr(), "a member again")
		require.NoError(t, p.pool.Err())
	})
}

// A member that leaves itself out loads nothing any more, not even what it owns
// until it has left, and what it held is not loaded again.
func TestSetWithoutSelfInACluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := cluster(t, 3)
		const keys = 100
		for i := range keys {
			all[i%3].mustGet(fmt.Sprint(i))
		}
		time.Sleep(time.Second)
		before := loads(all[2])
		all[2].pool.Set(urls(2)...)
		require.Empty(t, all[2].node().Addr(), "a client at once")
		for i := range 2 * keys { // the second half is cold
			all[2].mustGet(fmt.Sprint(i))
		}
		require.Equal(t, before, loads(all[2]))
		require.EqualValues(t, 2*keys, loads(all...))
		eventually(t, "it has left", func() bool { return len(all[0].node().Members()) == 2 })
		agree(t, all[:2]...)
		for i := range 2 * keys {
			all[2].mustGet(fmt.Sprint(i))
		}
		require.EqualValues(t, 2*keys, loads(all...))
	})
}

// Sets that follow each other sooner than a process can join and leave.
func TestSetsFollowEachOther(t *testing.T) {
	long.Test(t)
	for _, pause := range []time.Duration{0, time.Millisecond, 50 * time.Millisecond, 300 * time.Millisecond} {
		t.Run(pause.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				_, all := cluster(t, 3)
				const keys = 50
				for i := range keys {
					all[i%3].mustGet(fmt.Sprint(i))
				}
				time.Sleep(time.Second)
				for i := range 7 {
					all[2].pool.Set(urls(2 + i%2)...)
					all[2].mustGet(fmt.Sprint(i))
					time.Sleep(pause)
				}
				eventually(t, "it has left", func() bool { return len(all[0].node().Members()) == 2 })
				agree(t, all[:2]...)
				all[2].pool.Set(urls(3)...)
				eventually(t, "it is back", func() bool { return len(all[0].node().Members()) == 3 })
				agree(t, all...)
				for i := range keys {
					all[2].mustGet(fmt.Sprint(i))
				}
				require.EqualValues(t, keys, loads(all...))
			})
		})
	}
}
