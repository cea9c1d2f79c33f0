package store

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

// TestWatch: only what this node stamped is told as set, near copies of a value go before its end is
// told, and a value that has expired ends once, whoever comes across it.
func TestWatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var told []string // guarded by mu
		tell := func(line string) {
			mu.Lock()
			defer mu.Unlock()
			told = append(told, line)
		}
		note := func(what string) func(string, string, version.Version) {
			return func(_, key string, _ version.Version) { tell(what + " " + key) }
		}
		read := func() []string { // in no order: two goroutines tell
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			lines := told
			told = nil
			return lines
		}
		began := time.Now()
		s := New(Options{
			Self: 1, MaxBytes: 64 << 20, Now: func() time.Duration { return time.Since(began) },
			Clock: &version.Clock{Now: time.Now, Incarnation: 1},
			Wrote: func(*Namespace, string) {}, Used: func(uint64) {},
			Most: func() int64 { return 256 << 20 }, Spend: func(int64) {}, Told: func(*Namespace) bool { return false },
			Watch: Watch{
				Tell:   [changes]func(string, string, version.Version){Set: note("set"), Deleted: note("deleted"), Expired: note("expired")},
				Synced: func(int) bool { return true }, HandOff: func(Eviction) bool { return false },
				First: func(int) bool { return true },
			},
		})
		go s.RunWatch(t.Context(), task.NewCalls(), task.Func{}, nil)
		require.NoError(t, s.Spaces.Claim("things", func(*Namespace) *Registration {
			return &Registration{Forget: func(key string) { tell("near copy of " + key) }}
		}))
		ns, err := s.Space("things")
		require.NoError(t, err)
		write := func(key string, stamper uint64, from source, expires time.Duration) {
			stamp := s.clock.Next()
			stamp.Incarnation = stamper
			e := protocol.Entry{Order: version.OfWrite(stamp), Expires: expires}
			_, applied, err := s.Apply(ns, key, e, from)
			require.NoError(t, err)
			require.True(t, applied)
		}
		write("mine", 1, FromRequest, 0)
		require.ElementsMatch(t, []string{"near copy of mine", "set mine"}, read())
		write("another's", 2, FromRequest, 0)
		write("a copy", 1, FromOther, 0)
		require.ElementsMatch(t, []string{"near copy of another's", "near copy of a copy"}, read())

		for i := range 3 {
			write(fmt.Sprint(i), 2, FromRequest, s.now()+time.Second)
		}
		read()
		time.Sleep(time.Minute)
		require.Empty(t, read())
		write("0", 2, FromRequest, 0)
		require.ElementsMatch(t, []string{"near copy of 0", "near copy of 0", "expired 0"}, read())
		s.Purge(int(ns.Key("1").Shard), nil)
		require.ElementsMatch(t, []string{"near copy of 1", "expired 1"}, read())
		go s.Expire(t.Context())
		time.Sleep(2 * expireEvery)
		require.ElementsMatch(t, []string{"near copy of 2", "expired 2"}, read())
	})
}
