package groupcachepb_test

import (
	"context"
	"testing"

	original "github.com/golang/groupcache/groupcachepb"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"

	"github.com/peercache/peercache/groupcache"
	"github.com/peercache/peercache/groupcache/groupcachepb"
)

var (
	_ *original.GetRequest  = (*groupcachepb.GetRequest)(nil)
	_ *original.GetResponse = (*groupcachepb.GetResponse)(nil)
)

// getter is a custom ProtoGetter that uses only this module's import paths.
type getter struct{}

func (getter) Get(_ context.Context, in *groupcachepb.GetRequest, out *groupcachepb.GetResponse) error {
	out.Value = []byte(in.GetGroup() + "/" + in.GetKey())
	return nil
}

var _ groupcache.ProtoGetter = getter{}

func TestMessages(t *testing.T) {
	group := "things"
	key := "k"
	qps := 2.5
	var out groupcachepb.GetResponse
	require.NoError(t, getter{}.Get(t.Context(), &groupcachepb.GetRequest{Group: &group, Key: &key}, &out))
	require.Equal(t, "things/k", string(out.GetValue()))
	out.MinuteQps = &qps
	require.Equal(t, 2.5, out.GetMinuteQps())

	wire, err := proto.Marshal(protoadapt.MessageV2Of(&out))
	require.NoError(t, err)
	var again groupcachepb.GetResponse
	require.NoError(t, proto.Unmarshal(wire, protoadapt.MessageV2Of(&again)))
	require.Equal(t, out.String(), again.String())
}
