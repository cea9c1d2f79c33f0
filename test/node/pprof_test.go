package node

import (
	"bytes"
	"context"
	"runtime/pprof"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// TestProfilerLabels checks that goroutines that run loaders or serve requests
// carry pprof labels for the operation, cache and peer, in addition to the
// caller's labels. The loader's context must carry the same labels.
func TestProfilerLabels(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		release := make(chan struct{})
		inLoader := make(map[string]string)
		load := func(ctx context.Context, key string) (string, error) {
			pprof.ForLabels(ctx, func(name, value string) bool {
				inLoader[name] = value
				return true
			})
			<-release
			return key, nil
		}
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{
				Load: load,
				LoadMany: func(ctx context.Context, keys []string) (map[string]string, error) {
					_, err := load(ctx, "")
					return nil, err
				},
			},
		)
		for _, ask := range []func(ctx context.Context, key string){
			func(ctx context.Context, key string) { _, _ = all[0].Get(ctx, key) },
			func(ctx context.Context, key string) { _, _ = all[0].GetMany(ctx, []string{key}) },
		} {
			for owner, labels := range []string{
				`{"cache":"things", "op":"load", "page":"start"}`,
				`{"cache":"things", "op":"load", "peer":"node-0"}`,
			} {
				key := clustertest.KeyOf(c, owner)
				require.NoError(t, all[0].Delete(t.Context(), key))
				clear(inLoader)
				go pprof.Do(t.Context(), pprof.Labels("page", "start"), func(ctx context.Context) { ask(ctx, key) })
				synctest.Wait()
				var profile bytes.Buffer
				require.NoError(t, pprof.Lookup("goroutine").WriteTo(&profile, 1))
				require.Contains(t, profile.String(), "# labels: "+labels)
				require.Equal(t, "things", inLoader["cache"])
				require.Len(t, inLoader, 3)
				if owner == 1 {
					require.Regexp(t, `# labels: \{"op":"get( many)?", "peer":"node-0"\}`, profile.String())
				}
				release <- struct{}{}
				synctest.Wait()
			}
		}
	})
}
