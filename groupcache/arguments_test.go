package groupcache

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/borrow"
)

func TestArgumentsAreNotKept(t *testing.T) {
	withRegistry(t, func(t *testing.T, r *registry) {
		var l borrow.Lender
		g := r.newGroup(l.String("group"), 1<<20, GetterFunc(func(_ context.Context, key string, dest Sink) error {
			time.Sleep(time.Second)
			return dest.SetString(key)
		}), GroupOptions{})
		require.NoError(t, g.Set(t.Context(), l.String("set"), l.Bytes("value")))
		require.NoError(t, g.Remove(t.Context(), l.Strings("removed")...))
		// The second key is too long to be cached, so its load bypasses the node.
		for _, key := range []string{"key", strings.Repeat("k", protocol.MaxKeyBytes+1)} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			require.Error(t, g.Get(ctx, l.String(key), StringSink(new(string))))
			cancel()
			require.Empty(t, l.Kept())
			require.Equal(t, key, getString(t, g, key))
		}
		p := r.newPool(l.String("http://a:1"), &HTTPPoolOptions{BasePath: l.String("/base/")})
		p.setPeersLocked(l.Strings("http://a:1", "http://b:1"))
		require.Empty(t, l.Kept())
	})
}
