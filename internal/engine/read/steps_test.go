package read

import (
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

// A member can lose and drop a shard after a read has checked the ownership, and
// before it looks up the key. Such a miss says nothing about the key. See
// "Changes in two steps" in docs/design/races.md.

// A soleOwner is a member without a network that has synced all shards.
type soleOwner struct {
	*Reader
	ns *store.Namespace
	// onNow, if not nil, is called the next time that the store reads its clock.
	onNow func()
}

func newSoleOwner(t *testing.T) *soleOwner {
	const maxBytes = 1 << 20
	o := new(soleOwner)
	member := local.New(local.Options{
		Interval: time.Second,
		Timeout:  3 * time.Second,
		Log:      slog.New(slog.DiscardHandler),
		Clock:    clock.NewSystem(),
	})
	t.Cleanup(member.Tasks.Close)
	st := store.New(store.Options{
		Self:        member.Incarnation,
		MaxBytes:    maxBytes,
		Clock:       member.HLC,
		NodeLimit:   func() protocol.MemoryLimit { return protocol.MemoryLimit{Bytes: maxBytes} },
		AddOverhead: func(int64) {},
		Now: func() time.Duration {
			if f := o.onNow; f != nil {
				o.onNow = nil
				f()
			}
			return member.Clock.Elapsed()
		},
	})
	o.Reader = &Reader{local: member, store: st, shards: repair.New(member, st, nil, nil, nil)}
	var err error
	o.ns, err = st.Namespace("c")
	require.NoError(t, err)
	member.View.Swap(cluster.Next(nil, nil, time.Now(), time.Second))
	member.View.Swap(o.applyOwner(member.Incarnation))
	return o
}

// applyOwner applies a view with one member, and returns it without publishing it.
func (o *soleOwner) applyOwner(incarnation uint64) *cluster.View {
	owner := protocol.NodeMeta{
		Addr: fmt.Sprint(incarnation), Incarnation: incarnation, State: ring.Active, Weight: 1,
		ReplicationFactor: 1,
		Algorithm:         ring.Algorithm,
	}
	before := o.local.View.Load()
	after := cluster.Next([]protocol.NodeMeta{owner}, before, time.Now(), time.Second)
	o.shards.ApplyView(before, after)
	return after
}

func (o *soleOwner) loseShards() { o.applyOwner(o.local.Incarnation + 1) }

func TestFastMissOfLostShardIsDeclined(t *testing.T) {
	o := newSoleOwner(t)
	// The lookup of an entry that expires reads the clock, which lets the test interrupt it.
	e := protocol.Entry{Order: version.OfWrite(o.local.HLC.Next()), Flags: protocol.FlagTombstone, Expires: time.Hour}
	_, isApplied, err := o.store.Apply(o.ns, "k", e, store.FromPeer)
	require.NoError(t, err)
	require.True(t, isApplied)
	get := protocol.Get{Mode: protocol.GetStored, Cache: "c", Key: "k"}
	req := &mux.Request{Body: get.Append(nil)}
	_, isAnswered := o.GetFast(1, req)
	require.True(t, isAnswered)

	o.onNow = o.loseShards
	_, isAnswered = o.GetFast(1, req)
	require.False(t, isAnswered)
}

func TestMissOfLostShardIsNotConfirmedToPeer(t *testing.T) {
	o := newSoleOwner(t)
	owned := []ownership{o.checkOwnership(ring.ShardOf(o.ns.Keyspace, "k"), 0)}
	confirm := func() error { return o.confirmMisses(o.ns, []string{"k"}, []int{0}, owned)[0].Err }
	require.NoError(t, confirm())
	o.loseShards()
	require.ErrorIs(t, confirm(), errSyncing)
}

func TestLocalMissOfLostShardIsNotFinal(t *testing.T) {
	o := newSoleOwner(t)
	f := &fetch{rd: o.Reader, ns: o.ns, keys: []string{"k"}}
	job := &stepJob{ctx: t.Context(), indexes: []int{0}}
	require.NoError(t, f.resolve(job, 0)[0].Err)
	o.loseShards()
	require.ErrorIs(t, f.resolve(job, 0)[0].Err, errNoOwner)
}
