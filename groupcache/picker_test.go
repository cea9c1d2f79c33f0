package groupcache

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"testing"

	pb "github.com/golang/groupcache/groupcachepb"
	"github.com/stretchr/testify/require"
)

// fakePeer is a ProtoGetter that counts its requests and can be made to fail.
type fakePeer struct {
	hits int
	fail bool
}

func (p *fakePeer) Get(_ context.Context, in *pb.GetRequest, out *pb.GetResponse) error {
	p.hits++
	if p.fail {
		return errors.New("simulated error from peer")
	}
	out.Value = []byte("got:" + in.GetGroup() + ":" + in.GetKey())
	return nil
}

type fakePeers []*fakePeer

func (p fakePeers) PickPeer(key string) (ProtoGetter, bool) {
	n := crc32.ChecksumIEEE([]byte(key)) % uint32(len(p))
	if p[n] == nil {
		return nil, false
	}
	return p[n], true
}

// With a custom PeerPicker there is no cluster. The group fetches keys from the
// picked peer and caches one in ten responses. If no peer is picked or the peer
// fails, the getter runs locally and its value is cached.
func TestPeerPicker(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		peers := fakePeers{{}, {}, {}, nil}
		asked := 0
		r.registerPicker(func(group string) PeerPicker {
			asked++
			require.Equal(t, "picked", group)
			return peers
		})
		local := 0
		g := r.newGroup("picked", 8<<20, GetterFunc(func(_ context.Context, key string, dest Sink) error {
			local++
			return dest.SetString("got:picked:" + key)
		}), GroupOptions{})
		run := func(prefix string) (hits int) {
			t.Helper()
			local = 0
			for _, p := range peers[:3] {
				p.hits = 0
			}
			for i := range 1000 {
				key := fmt.Sprint(prefix, i)
				require.Equal(t, "got:picked:"+key, getString(t, g, key))
			}
			return peers[0].hits + peers[1].hits + peers[2].hits
		}
		hits := run("a")
		require.Equal(t, 1000, hits+local)
		require.InDelta(t, 250, local, 60)
		require.EqualValues(t, hits, g.Stats.PeerLoads.Get())
		require.Equal(t, 1, asked)

		again := run("a")
		require.Zero(t, local, "locally loaded values should be cached")
		require.Less(t, again, hits, "some peer values should be cached")
		require.Greater(t, again, hits*8/10, "most peer values should not be cached")

		peers[0].fail = true
		run("b")
		require.InDelta(t, 500, local, 80)
		require.Positive(t, g.Stats.PeerErrors.Get())
		require.Len(t, g.Node().Members(), 1, "the group should use the standalone node")
	})
}

// If the registered function returns a nil PeerPicker, the group has no peers.
func TestPickerWithoutPeers(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		r.registerPicker(func(string) PeerPicker { return nil })
		origin := new(echo)
		g := r.newGroup("g", 1<<20, origin, GroupOptions{})
		for range 3 {
			getString(t, g, "k")
		}
		require.EqualValues(t, 1, origin.loads.Load())
		_, ok := NoPeers{}.PickPeer("k")
		require.False(t, ok)
	})
}
