package near

import (
	"errors"
	"math/rand/v2"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/lease"
)

// In this file, the value of a key equals its timestamp.

const testGrantor = 7

// subscribe returns a subscription with testGrantor, and a function that ends it.
func subscribe() (s *lease.Subscription, end func()) {
	var members []protocol.NodeMeta
	for _, id := range []uint64{1, testGrantor} {
		name := strconv.FormatUint(id, 10)
		m := ring.Member{Name: name, Addr: name, Weight: 1, State: ring.Active, Incarnation: id}
		members = append(members, protocol.NodeMeta{Member: m, ReplicationFactor: 1, Algorithm: ring.Algorithm})
	}
	view := cluster.Next(members, nil, time.Time{}, time.Second)
	agreement := lease.NewAgreement(1)
	agreement.SetView(lease.CompareViews(nil, view))
	agreement.Confirm(agreement.Round(), testGrantor, view.Digest)
	holder := lease.NewHolder(agreement)
	grant := protocol.Grant{Subscription: 1, Duration: lease.Duration}
	return holder.Accept(holder.Request(view, testGrantor, 0), grant), holder.EndSubscriptions
}

// written returns the entry of a write.
func written(value int) protocol.Entry {
	order := version.OfWrite(version.Version{Time: uint64(value), Incarnation: testGrantor})
	return protocol.Entry{Order: order, Value: []byte(strconv.Itoa(value))}
}

func decodeInt(_ uint16, data []byte) (value, size int, err error) {
	value, err = strconv.Atoi(strings.TrimSpace(string(data)))
	return value, 100, err
}

// readCopy returns the value of key, or 0 after a miss.
func readCopy(n *typedCache[int], key string) int {
	e, _ := n.Find(n.Hash(key), key)
	if e != nil && e.Kind == Encoded {
		e = n.Decode(e, decodeInt)
	}
	if e == nil {
		return 0
	}
	return n.Value(e)
}

// A holderFixture is a cache with a leased copy of "k", whose value is 10.
type holderFixture struct {
	*typedCache[int]
	t     *testing.T
	now   time.Duration
	copy  Copy
	end   func() // ends the subscription
	grown int64  // sum of the calls of OnPut
}

func newHolderFixture(t *testing.T) *holderFixture {
	f := &holderFixture{t: t, copy: Copy{Size: 100, Expires: time.Minute, Timestamp: 10}}
	f.typedCache = newTyped[int](1<<20, func() time.Duration { return f.now })
	f.OnPut = func(bytes int64) { f.grown += bytes }
	f.copy.Lease, f.end = subscribe()
	f.putCopy("k")
	t.Cleanup(func() { requireAccounted(t, f.Cache) })
	return f
}

func (f *holderFixture) putCopy(key string) {
	hash := f.Hash(key)
	require.True(f.t, f.Put(hash, key, int(f.copy.Timestamp), f.Generation(hash), f.copy))
}

func (f *holderFixture) update(value int) bool { return f.Update("k", testGrantor, written(value)) }

func (f *holderFixture) find() *Entry {
	e, _ := f.Find(f.Hash("k"), "k")
	return e
}

// requireAccounted checks the counts of bytes against the contents of the cache.
func requireAccounted(t *testing.T, n *Cache) {
	var total, probation int64
	for i := range n.tables {
		table := n.tables[i].Load()
		if table == nil {
			continue
		}
		total += int64(len(table.buckets)) * bucketBytes
		for j := range wayCount * len(table.buckets) {
			if e := table.buckets[j/wayCount].ways[j%wayCount].Load(); e != nil {
				total += e.cost()
				if e.ticket != 0 {
					probation += e.cost()
				}
			}
		}
	}
	require.Equal(t, total, n.Bytes())
	require.Equal(t, probation, n.probationBytes.Load())
	require.LessOrEqual(t, total, n.maxBytes.Load())
}

func TestEntrySize(t *testing.T) {
	require.LessOrEqual(t, unsafe.Sizeof(Entry{}), uintptr(96))
}

func TestUpdateReplacesCopy(t *testing.T) {
	f := newHolderFixture(t)
	for _, key := range []string{"k", strings.Repeat("long", 20)} {
		f.putCopy(key)
		old, _ := f.Find(f.Hash(key), key)
		size := f.Bytes()
		next := written(11)
		require.True(t, f.Update(key, testGrantor, next))
		require.True(t, old.Removed())
		clear(next.Value) // The buffer of the request is reused.
		require.Equal(t, 11, readCopy(f.typedCache, key))
		decoded, _ := f.Find(f.Hash(key), key)
		require.Equal(t, Plain, decoded.Kind, "the value is decoded only once")
		require.Same(t, f.copy.Lease, decoded.Lease)
		require.Equal(t, old.RingHash, decoded.RingHash)
		require.Equal(t, size, f.Bytes())
	}
}

func TestUpdateIsDeclined(t *testing.T) {
	for name, change := range map[string]func(f *holderFixture, next *protocol.Entry){
		"no copy":            func(f *holderFixture, _ *protocol.Entry) { f.Invalidate("k") },
		"same version":       func(_ *holderFixture, next *protocol.Entry) { *next = written(10) },
		"older version":      func(_ *holderFixture, next *protocol.Entry) { *next = written(9) },
		"newer update":       func(f *holderFixture, _ *protocol.Entry) { f.update(12) },
		"ended subscription": func(f *holderFixture, _ *protocol.Entry) { f.end() },
		"expired copy":       func(f *holderFixture, _ *protocol.Entry) { f.now = time.Minute },
		"newer decoded update": func(f *holderFixture, _ *protocol.Entry) {
			f.update(12)
			readCopy(f.typedCache, "k")
		},
		"expired value": func(f *holderFixture, next *protocol.Entry) {
			f.now = time.Second
			next.Expires = time.Second
		},
		"no lease": func(f *holderFixture, _ *protocol.Entry) {
			f.copy.Lease = nil
			f.putCopy("k")
		},
		"other grantor": func(f *holderFixture, _ *protocol.Entry) {
			f.copy.Lease = &lease.Subscription{Grantor: ring.Member{Incarnation: testGrantor + 1}}
			f.putCopy("k")
		},
		"absence": func(f *holderFixture, _ *protocol.Entry) {
			f.copy.Kind = Missing
			f.putCopy("k")
		},
		"tags": func(f *holderFixture, _ *protocol.Entry) {
			f.copy.Tags = "12345678"
			f.putCopy("k")
		},
		"too large": func(f *holderFixture, next *protocol.Entry) {
			f.SetMaxBytes(maxShare << 10)
			next.Value = make([]byte, 1<<10)
		},
		"full cache": func(f *holderFixture, next *protocol.Entry) {
			f.copy.Size = 64 << 10
			for i := range 8 {
				f.putCopy(strconv.Itoa(i))
			}
			f.SetMaxBytes(f.Bytes())
			next.Value = make([]byte, 1<<10)
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newHolderFixture(t)
			next := written(11)
			change(f, &next)
			generation := f.Generation(f.Hash("k"))
			require.False(t, f.Update("k", testGrantor, next))
			require.Nil(t, f.find())
			require.False(t, f.Put(f.Hash("k"), "k", 10, generation, Copy{}), "a read in flight")
		})
	}
}

func TestUpdateRejectsReadInFlight(t *testing.T) {
	f := newHolderFixture(t)
	generation := f.Generation(f.Hash("k"))
	require.True(t, f.update(11))
	require.False(t, f.Put(f.Hash("k"), "k", 10, generation, f.copy))
	require.Equal(t, 11, readCopy(f.typedCache, "k"))
}

func TestUpdateExtendsNoExpiry(t *testing.T) {
	f := newHolderFixture(t)
	for i, step := range []struct{ expires, want time.Duration }{
		{0, time.Minute}, {time.Hour, time.Minute}, {time.Second, time.Second}, {0, time.Second},
	} {
		next := written(11 + i)
		next.Expires = step.expires
		require.True(t, f.Update("k", testGrantor, next))
		require.Equal(t, step.want, f.find().expires)
		readCopy(f.typedCache, "k")
		require.Equal(t, step.want, f.find().expires)
	}
}

func TestUnreadUpdatesAreDeclined(t *testing.T) {
	f := newHolderFixture(t)
	for value := 11; value <= 16; value++ {
		require.True(t, f.update(value))
		if value == 13 {
			require.Equal(t, value, readCopy(f.typedCache, "k"))
		}
	}
	require.False(t, f.update(17))
	require.Nil(t, f.find())
}

// A read that is overtaken while it decodes returns its value, but does not store it.
func TestOvertakenDecodeStoresNothing(t *testing.T) {
	for name, tc := range map[string]struct {
		overtake func(f *holderFixture)
		want     int
	}{
		"update":       {func(f *holderFixture) { f.update(12) }, 12},
		"invalidation": {func(f *holderFixture) { f.Invalidate("k") }, 0},
		"clear":        {func(f *holderFixture) { f.Clear() }, 0},
		"fetch": {func(f *holderFixture) {
			f.copy.Timestamp = 12
			f.putCopy("k")
		}, 12},
	} {
		t.Run(name, func(t *testing.T) {
			for _, decodeErr := range []error{nil, errors.New("unusable")} {
				f := newHolderFixture(t)
				f.update(11)
				encoded := f.find()
				e := f.Decode(encoded, func(uint16, []byte) (int, int, error) {
					tc.overtake(f)
					return 11, 1000, decodeErr
				})
				require.Equal(t, decodeErr == nil, e != nil && f.Value(e) == 11)
				require.False(t, f.swapLocked(encoded, new(Entry), costUnit))
				require.Equal(t, tc.want, readCopy(f.typedCache, "k"))
			}
		})
	}
}

func TestUnusableUpdateIsDropped(t *testing.T) {
	f := newHolderFixture(t)
	next := written(11)
	next.Value = []byte("not a number")
	require.True(t, f.Update("k", testGrantor, next))
	require.Zero(t, readCopy(f.typedCache, "k"))
	require.Nil(t, f.find())

	f.putCopy("k")
	f.update(11)
	e := f.Decode(f.find(), func(uint16, []byte) (int, int, error) { return 11, 1 << 20, nil })
	require.Equal(t, 11, f.Value(e))
	require.Nil(t, f.find(), "the decoded value does not fit")
}

func TestUpdateIsCharged(t *testing.T) {
	f := newHolderFixture(t)
	next := written(11)
	next.Value = append(next.Value, strings.Repeat(" ", 2000)...)
	before := f.Bytes()
	require.True(t, f.Update("k", testGrantor, next))
	require.Greater(t, f.Bytes(), before+1900)
	require.Equal(t, f.Bytes(), f.grown)
	f.Decode(f.find(), func(uint16, []byte) (int, int, error) { return 11, 9000, nil })
	require.Greater(t, f.Bytes(), before+8800)
	require.Equal(t, f.Bytes(), f.grown)
}

func TestInvalidateExcept(t *testing.T) {
	f := newHolderFixture(t)
	f.InvalidateExcept("k", 10)
	require.NotNil(t, f.find())
	f.InvalidateExcept("k", 11)
	require.Nil(t, f.find())
	f.copy.Lease = nil
	f.putCopy("k")
	f.InvalidateExcept("k", 10)
	require.Nil(t, f.find(), "a copy without a lease is never updated")
}

// TestUpdatesUnderStress races reads that fetch and decode against updates, delayed
// updates, invalidations, Clear, eviction and the end of subscriptions. No read may return
// a value older than a write that was confirmed before the read began.
func TestUpdatesUnderStress(t *testing.T) {
	const keyCount, readers, writesPerKey, maxBytes = 4, 4, 20_000, 16 << 10
	n := newTyped[int](maxBytes, func() time.Duration { return 0 })
	var subscription atomic.Pointer[lease.Subscription]
	first, end := subscribe()
	subscription.Store(first)
	var applied, confirmed [keyCount]atomic.Int64
	var decodes atomic.Int64
	var stop atomic.Bool
	yield := func() {
		if rand.N(2) == 0 {
			runtime.Gosched()
		}
	}
	decode := func(id uint16, data []byte) (int, int, error) {
		decodes.Add(1)
		yield()
		value, _, err := decodeInt(id, data)
		return value, rand.N(1000), err
	}
	read := func(i int) int {
		key := strconv.Itoa(i)
		hash := n.Hash(key)
		e, _ := n.Find(hash, key)
		if e != nil && (e.Lease.Ended() || e.Removed()) {
			e = nil
		}
		if e != nil && e.Kind == Encoded {
			e = n.Decode(e, decode)
		}
		if e != nil {
			return n.Value(e)
		}
		generation := n.Generation(hash)
		value := int(applied[i].Load())
		yield()
		c := Copy{Size: rand.N(1000), Expires: time.Hour, Timestamp: uint64(value), Lease: subscription.Load()}
		n.Put(hash, key, value, generation, c)
		return value
	}

	var background, writers sync.WaitGroup
	for range readers {
		background.Go(func() {
			for !stop.Load() {
				i := rand.N(keyCount)
				oldest := int(confirmed[i].Load())
				value := read(i)
				if value < oldest || value > int(applied[i].Load()) {
					assert.Failf(t, "wrong value", "read %d after write %d was confirmed", value, oldest)
					return
				}
				yield()
			}
		})
	}
	background.Go(func() {
		for round := 0; !stop.Load(); round++ {
			other := "other" + strconv.Itoa(round%500)
			switch rand.N(200) {
			case 0:
				n.Clear()
			case 1:
				n.SetMaxBytes(maxBytes/2 + rand.N[int64](maxBytes/2))
			case 2:
				end()
				var next *lease.Subscription
				next, end = subscribe()
				subscription.Store(next)
			case 3, 4, 5, 6, 7, 8:
				i := rand.N(keyCount)
				n.Update(strconv.Itoa(i), testGrantor, written(max(int(confirmed[i].Load())-rand.N(3), 0)))
			default:
				n.Put(n.Hash(other), other, 0, n.Generation(n.Hash(other)), Copy{Size: 200})
			}
			runtime.Gosched()
		}
	})
	for i := range keyCount {
		writers.Go(func() {
			for range writesPerKey {
				value := applied[i].Add(1)
				if rand.N(4) == 0 {
					n.Invalidate(strconv.Itoa(i))
				} else {
					n.Update(strconv.Itoa(i), testGrantor, written(int(value)))
				}
				confirmed[i].Store(value)
				runtime.Gosched()
			}
		})
	}
	writers.Wait()
	stop.Store(true)
	background.Wait()
	require.Positive(t, decodes.Load())
	requireAccounted(t, n.Cache)
}
