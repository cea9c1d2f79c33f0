package near

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// The tests in this file cover invalidations that carry the new value.

// requireUpdated checks that the holder reads a value of f.key from its near cache.
func (f *fixture) requireUpdated(want string) {
	f.t.Helper()
	require.Equal(f.t, peercache.SourceNear, f.read(holder, f.key, want))
}

// requireDropped checks that the holder has to fetch f.key.
func (f *fixture) requireDropped(want string) {
	f.t.Helper()
	require.NotEqual(f.t, peercache.SourceNear, f.read(holder, f.key, want))
}

// stored returns the grantor's entry for f.key.
func (f *fixture) stored() protocol.Entry {
	e, ok := f.internals(grantor).Peek(f.caches[grantor].Name(), f.key)
	require.True(f.t, ok)
	return e
}

// deliver hands the holder an update of f.key from node i, and reports whether the
// holder keeps it.
func (f *fixture) deliver(i int, e protocol.Entry) bool {
	codec := protocol.NewEntryCodec(&f.internals(i).Local.Skew, 0)
	body := protocol.EncodeInvalidations([]protocol.InvalidateItem{{
		Cache: f.caches[holder].Name(), Key: f.key,
		Entry: codec.AppendEntry(nil, &e),
	}})
	reply := f.internals(holder).NearLeases.ServeInvalidate(f.incarnation(i), mux.Request{Body: body})
	require.EqualValues(f.t, protocol.ReplyOK, reply.Code)
	return len(reply.Body) == 0
}

// Every kind of write updates the copy, also on the writer's own node, and waits for it.
func TestUpdateReachesHolder(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		f.delay(grantor, holder, 20*time.Millisecond)
		ctx := t.Context()
		for i, c := range f.caches {
			value := fmt.Sprint("value ", i)
			f.set(i, f.key, value)
			f.requireUpdated(value)
			require.NoError(t, c.SetMany(ctx, map[string]string{f.key: "many"}))
			f.requireUpdated("many")
			_, err := c.Update(ctx, f.key, func(old string, _ bool) (string, error) { return old + "!", nil })
			require.NoError(t, err)
			f.requireUpdated("many!")
			f.set(i, f.key, "")
			f.requireUpdated("")
		}
	})
}

// Every read that uses the near cache decodes an update.
func TestUpdateServesAllReads(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		ctx := t.Context()
		c := f.caches[holder]
		for name, read := range map[string]func() (string, error){
			"Get":       func() (string, error) { return c.Get(ctx, f.key) },
			"GetOrLoad": func() (string, error) { return c.GetOrLoad(ctx, f.key, returnUnused) },
			"Lookup": func() (string, error) {
				v, _, err := c.Lookup(ctx, f.key)
				return v, err
			},
			"GetMany": func() (string, error) {
				values, err := c.GetMany(ctx, []string{f.key})
				return values[f.key], err
			},
		} {
			f.set(bystander, f.key, name)
			before := c.Stats()
			v, err := read()
			require.NoError(t, err)
			require.Equal(t, name, v)
			require.Equal(t, before.PeerGets, c.Stats().PeerGets, name)
			require.Equal(t, before.NearHits+1, c.Stats().NearHits, name)
		}
	})
}

func returnUnused(context.Context) (string, error) { return "unused", nil }

func TestUpdateCarriesOnlyPlainSmallValues(t *testing.T) {
	for name, tc := range map[string]struct {
		opts    options
		size    int
		updated bool
	}{
		"largest":      {size: protocol.MaxUpdateBytes, updated: true},
		"too large":    {size: protocol.MaxUpdateBytes + 1},
		"TTL":          {opts: options{TTL: time.Hour}, updated: true},
		"IdleTTL":      {opts: options{IdleTTL: time.Hour}},
		"StaleIfError": {opts: options{TTL: time.Hour, StaleIfError: time.Hour, Load: clustertest.EchoKey}},
		"tags":         {opts: options{TagsFor: func(_, v string) []string { return strings.Fields(v)[1:] }}},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, tc.opts)
				f.hold("old", f.key)
				value := fmt.Sprintf("%*s", tc.size, "new tag")
				f.set(bystander, f.key, value)
				require.Equal(t, tc.updated, f.read(holder, f.key, value) == peercache.SourceNear)
			})
		})
	}
}

// A write that the primary rejects leaves no trace in the copies.
func TestUpdateNeedsAppliedWrite(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		err := f.caches[bystander].Set(t.Context(), f.key, "new", peercache.IfAbsent())
		require.ErrorIs(t, err, peercache.ErrConflict)
		f.requireUpdated("old")

		primary := f.internals(grantor)
		e := f.stored()
		e.Order = version.OfWrite(primary.Local.HLC.Next())
		e.Value = []byte("new")
		ns := primary.Namespace(f.caches[grantor].Name())
		_, applied, err := primary.Store.CompareAndApply(ns, f.key, e, store.FromRequest, &store.KeyVersion{})
		require.NoError(t, err)
		require.False(t, applied)
		time.Sleep(time.Millisecond)
		f.requireUpdated("old")

		// A conditional write is not sent before the replica has accepted it.
		f.delay(grantor, replica, lag)
		wait := f.background(func() error {
			_, err := f.caches[grantor].Update(t.Context(), f.key, func(string, bool) (string, error) {
				return "new", nil
			})
			return err
		})
		f.requireUpdated("old")
		wait()
		f.read(holder, f.key, "new")
	})
}

func TestUpdateIsDeclinedIfUnread(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		for i := range 3 {
			f.set(bystander, f.key, fmt.Sprint(i))
		}
		f.requireUpdated("2")
		for i := range 10 {
			f.set(bystander, f.key, fmt.Sprint(i))
		}
		require.EqualValues(t, 3+4, f.caches[holder].Stats().NearInvalidations)
		f.requireDropped("9")
	})
}

// The holder fetches the key again before the grantor learns that it has declined.
func TestUpdateDeclinedBeforeNewGrant(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, unreplicated)
		f.hold("old", f.key)
		for i := range 3 {
			f.set(grantor, f.key, fmt.Sprint(i))
		}
		f.delay(holder, grantor, 50*time.Millisecond)
		wait := f.setLater(grantor)
		f.delay(holder, grantor, 0)
		f.hold("new", f.key)
		require.NotEmpty(t, f.internals(grantor).NearLeases.PendingFor(f.internals(grantor).Namespace("things"), f.key))
		wait()
		f.set(grantor, f.key, "newer")
		f.requireUpdated("newer")
	})
}

func TestUpdateExpiresWithItsValue(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		const ttl = 300 * time.Millisecond
		start := time.Now()
		f.delay(grantor, holder, 100*time.Millisecond)
		require.NoError(t, f.caches[grantor].Set(t.Context(), f.key, "new", peercache.WithTTL(ttl)))
		f.delay(grantor, holder, 0)
		f.requireUpdated("new")
		time.Sleep(ttl - time.Since(start) + time.Millisecond)
		require.False(t, f.finds(holder))
	})
}

// Without the grantor's clock, the holder cannot tell how much of a TTL is left.
func TestUpdateNeedsGrantorClock(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{TTL: time.Hour})
		f.hold("old", f.key)
		e := f.stored()
		e.Order = version.OfWrite(f.internals(grantor).Local.HLC.Next())
		f.internals(holder).Local.Skew.SetMembers(nil)
		require.False(t, f.deliver(grantor, e))
	})
}

// The grantor forgets a holder five minutes after its grant, whatever the updates since.
func TestUpdateKeepsCopyLifetime(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		for start := time.Now(); time.Since(start) < lease.CopyLifetime+time.Minute; time.Sleep(10 * time.Second) {
			value := time.Now().String()
			f.set(grantor, f.key, value)
			f.read(holder, f.sibling, "old") // Revive the lease.
			f.read(holder, f.key, value)
		}
	})
}

func TestUpdateExtendsNoLease(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		time.Sleep(lease.Duration - 10*time.Millisecond)
		f.set(grantor, f.key, "new")
		time.Sleep(10 * time.Millisecond)
		f.requireDropped("new")
	})
}

// An update that was delayed on a broken connection arrives after later writes.
func TestUpdateArrivesLate(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		late := f.stored()
		f.set(grantor, f.key, "new")
		f.hold("new", f.key)
		require.False(t, f.deliver(grantor, late))
		f.hold("new", f.key)

		late = f.stored()
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
		require.False(t, f.deliver(grantor, late), "an update never creates a copy")
		require.False(t, f.finds(holder))
		require.False(t, f.deliver(grantor, late), "an update never replaces an absence")
		require.False(t, f.finds(holder))
	})
}

func TestUpdateIsCheckedByHolder(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		for name, tc := range map[string]struct {
			from   int
			change func(e *protocol.Entry)
			kept   bool
		}{
			"valid":     {change: func(*protocol.Entry) {}, kept: true},
			"replica":   {change: func(*protocol.Entry) {}, from: replica},
			"idle":      {change: func(e *protocol.Entry) { e.Idle = time.Hour }},
			"tombstone": {change: func(e *protocol.Entry) { e.Flags = protocol.FlagTombstone }},
			"future": {change: func(e *protocol.Entry) {
				e.Order = version.OfWrite(version.Version{Time: version.After(e.Order.Latest(), time.Hour)})
			}},
		} {
			f.hold("old", f.key)
			e := f.stored()
			e.Order = version.OfWrite(f.internals(grantor).Local.HLC.Next())
			tc.change(&e)
			require.Equal(t, tc.kept, f.deliver(tc.from, e), name)
			require.Equal(t, tc.kept, f.read(holder, f.key, "old") == peercache.SourceNear, name)
		}
	})
}

// A write of unknown outcome drops the writer's copy, although no update has arrived.
func TestUpdateMissesFailedWriter(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		f.delay(grantor, holder, lag)
		require.Error(t, f.caches[holder].Set(f.within(50*time.Millisecond), f.key, "new"))
		f.requireNotStale()
	})
}

// A hookCodec stores strings, and calls a hook before it decodes a value.
type hookCodec struct{ hook func(value string) error }

func (hookCodec) Append(dst []byte, v string) ([]byte, error) { return append(dst, v...), nil }

func (c hookCodec) Decode(data []byte) (string, error) { return string(data), c.hook(string(data)) }

// The codec runs in a read, where it delays no write. Its result does not undo that write.
func TestUpdateOvertakesDecoding(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		release := make(chan struct{})
		f := newFixture(t, options{Codec: hookCodec{func(value string) error {
			if value == "slow" {
				<-release
			}
			return nil
		}}})
		f.hold("old", f.key)
		require.Zero(t, f.set(grantor, f.key, "slow"))
		wait := f.background(func() error { return clustertest.Err(f.caches[holder].Get(t.Context(), f.key)) })
		require.Zero(t, f.set(grantor, f.key, "new"))
		f.requireUpdated("new")
		close(release)
		wait()
		f.requireUpdated("new")
	})
}

func TestUpdateCannotBeDecoded(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{Codec: hookCodec{func(value string) error {
			switch value {
			case "error":
				return errors.New("value of another release")
			case "panic":
				panic("value of another release")
			}
			return nil
		}}})
		for i, value := range []string{"error", "panic"} {
			f.set(grantor, f.key, "old")
			f.hold("old", f.key)
			f.set(grantor, f.key, value)
			require.ErrorContains(t, clustertest.Err(f.caches[holder].Get(t.Context(), f.key)), "another release")
			require.EqualValues(t, i+1, f.caches[holder].Stats().DecodeErrors)
			require.Zero(t, f.caches[holder].Stats().NearEntries)
		}
	})
}

// The holder never passes the value of another codec to its own codec.
func TestUpdateFromOtherCodec(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		name := f.caches[bystander].Name()
		require.NoError(t, f.caches[bystander].Close())
		numbers, err := peercache.New(f.Nodes[bystander], name, peercache.Options[int64]{})
		require.NoError(t, err)
		require.NoError(t, numbers.Set(t.Context(), f.key, 42))
		require.ErrorContains(t, clustertest.Err(f.caches[holder].Get(t.Context(), f.key)), "was encoded as")
	})
}
