package groupcache

import (
	"testing"

	"github.com/stretchr/testify/require"

	pb "github.com/peercache/peercache/groupcache/groupcachepb"
)

func TestInvalidPeerErrorOmitsKey(t *testing.T) {
	getter := peerGetter{pool: newTestRegistry(t).newPool("http://10.0.0.1:8000", nil), peer: "10.0.0.2:8000"}
	err := getter.Get(t.Context(), &pb.GetRequest{Group: new("g"), Key: new("s3cr3t")}, new(pb.GetResponse))
	require.ErrorContains(t, err, getter.peer)
	require.NotContains(t, err.Error(), "s3cr3t")
}
