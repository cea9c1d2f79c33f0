package near

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// Each test in this file builds the race that one rule of the lease protocol
// prevents. The rules are numbered as in docs/design/near-copies.md.

// grant asks node i directly for a lease on the stored version of f.key, on
// behalf of the member with the given incarnation.
func (f *fixture) grant(i int, member uint64) protocol.Grant {
	n := f.internals(i)
	e, _ := n.Peek("things", f.key)
	return n.NearLeases.Grant(member, n.Namespace("things"), f.key, e.Order)
}

// request prepares a lease request from the holder to the grantor.
func (f *fixture) request() lease.Request {
	n := f.internals(holder)
	req := n.NearLeases.Request(n.Local.View.Load(), f.incarnation(grantor))
	require.False(f.t, req.IsZero())
	return req
}

// Rule 1: only a primary with a synced shard grants a lease, only to a member
// in its view, and only on the version that it stores.
func TestGrantConditions(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		n := f.internals(grantor)
		member := f.incarnation(holder)
		require.NotZero(t, f.grant(grantor, member))
		require.Zero(t, f.grant(replica, member), "not the primary")
		require.Zero(t, f.grant(grantor, 12345), "not a member")

		old, _ := n.Peek("things", f.key)
		f.set(grantor, f.key, "new")
		require.Zero(t, n.NearLeases.Grant(member, n.Namespace("things"), f.key, old.Order), "replaced version")

		n.Shards.MarkStale()
		require.Zero(t, f.grant(grantor, member), "shard is syncing")
	})
}

// Rule 1: a load that a write has overtaken leaves no copy. The write found no
// holder to invalidate.
func TestDiscardedLoadLeavesNoCopy(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		source := &clustertest.Source{Delay: 10 * time.Millisecond}
		source.Set("old")
		f := newFixture(t, options{Load: source.Load}, unreplicated)
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
		wait := f.getLater()
		source.Set("new")
		require.NoError(t, f.caches[grantor].Delete(t.Context(), f.key))
		wait()
		f.read(holder, f.key, "new")
	})
}

// getLater is like setLater, but reads f.key on the holder.
func (f *fixture) getLater() (wait func()) {
	return f.background(func() error {
		_, err := f.caches[holder].Get(f.t.Context(), f.key)
		return err
	})
}

// Rule 1: an invalidation may overtake the reply that carries the grant,
// because they use different connections.
func TestInvalidationOvertakesGrant(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, unreplicated)
		f.hold("old", f.sibling)
		f.delay(grantor, holder, lag)
		wait := f.getLater()
		f.delay(grantor, holder, 0)
		require.Zero(t, f.set(grantor, f.key, "new"))
		wait()
		f.read(holder, f.key, "new")
	})
}

// Rule 1: the holder rejects a grant that it requested under an earlier table.
func TestGrantFromEarlierTableIsRejected(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		req := f.request()
		grant := f.grant(grantor, f.incarnation(holder))
		f.Start(4)
		f.WaitAgree()
		require.Nil(t, f.internals(holder).NearLeases.Accept(req, grant))
	})
}

// Rule 2: a grantor that receives a write as a replica invalidates the copies
// before it acknowledges the write. It also does so for a retry, which changes
// nothing.
func TestReplicaWaitsForInvalidations(t *testing.T) {
	for name, retry := range map[string]bool{"first attempt": false, "retry": true} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{})
				f.set(grantor, f.sibling, "new")
				f.hold("old", f.key)
				f.delay(grantor, holder, lag)
				n := f.internals(replica)
				n.InjectEntry("things", f.key, f.sibling, true, 0)
				replicate := func() error {
					n.ReplicateTo(t.Context(), f.Nodes[grantor].Self(), "things", f.key)
					return nil
				}
				if retry {
					defer f.background(replicate)()
				}
				require.NoError(t, replicate())
				f.requireNotStale()
			})
		})
	}
}

// Rule 2: a grantor that receives a Clear as a replica also waits.
func TestReplicaWaitsDuringClear(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		f.delay(grantor, holder, lag)
		f.internals(grantor).ApplyClearWatermark(t.Context(), f.Nodes[replica].Self(), "things", 0)
		f.requireNotStale()
	})
}

// Rule 2: a write whose connection breaks is retried while the invalidation of
// its first attempt is still in flight.
func TestRetriedWriteWaits(t *testing.T) {
	for name, configs := range map[string][]config{"two owners": nil, "one owner": {unreplicated}} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{}, configs...)
				f.hold("old", f.key)
				f.delay(grantor, holder, lag)
				wait := f.setLater(bystander)
				f.Network.Reset(f.Host(bystander), f.Host(grantor))
				wait()
				f.requireNotStale()
			})
		})
	}
}

// clearShard makes node i execute a Clear for the shard of f.key alone. A Clear
// of all shards would also reach the holder as an owner, and empty its near
// cache at an earlier or later time.
func (f *fixture) clearShard(ctx context.Context, i int) {
	n := f.internals(i)
	shard := ring.ShardOf(n.Namespace("things").Keyspace, f.key)
	body := protocol.EncodeClear(uint64(time.Now().UnixNano()), "things", 0, []int{shard})
	require.EqualValues(f.t, protocol.ReplyOK, n.Writer.ServeClear(ctx, mux.Request{Body: body}).Code)
}

// Rule 2: a write or Clear also waits for the invalidation of an earlier write
// or Clear, although a Delete or Clear has removed the holder from the directory.
func TestWriteWaitsForEarlierInvalidation(t *testing.T) {
	calls := map[string]func(context.Context, *fixture){
		"Set":    func(ctx context.Context, f *fixture) { _ = f.caches[grantor].Set(ctx, f.key, "new") },
		"Delete": func(ctx context.Context, f *fixture) { _ = f.caches[grantor].Delete(ctx, f.key) },
		"Clear":  func(ctx context.Context, f *fixture) { f.clearShard(ctx, grantor) },
	}
	for firstName, first := range calls {
		for secondName, second := range calls {
			t.Run(secondName+" after "+firstName, func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					f := newFixture(t, options{}, unreplicated)
					f.hold("old", f.key)
					f.delay(grantor, holder, lag)
					first(f.within(lag/4), f)
					require.Equal(t, peercache.SourceNear, f.read(holder, f.key, "old"))
					second(t.Context(), f)
					f.requireNotStale()
				})
			})
		}
	}
}

// Rule 2: the holder may fetch the key again before its confirmation arrives.
// The confirmation must not unregister the new copy.
func TestLateConfirmationKeepsNewCopyRegistered(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		f.delay(holder, grantor, lag)
		wait := f.setLater(grantor)
		f.delay(holder, grantor, 0)
		f.hold("new", f.key)
		wait()
		f.set(grantor, f.key, "newer")
		f.read(holder, f.key, "newer")
	})
}

// Rule 3: the wait covers a holder whose clock runs slow.
func TestWaitAllowsForClockDrift(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.Network.Host(f.Host(holder)).SetRate(0.96)
		f.hold("old", f.key)
		f.isolate(holder)
		f.set(grantor, f.key, "new")
		f.requireNotStale()
	})
}

// Rule 3: a timeout ends the subscription. Otherwise the holder's next lease
// would revive the copy whose invalidation was lost.
func TestTimeoutEndsSubscription(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, patient)
		f.hold("old", f.key)
		f.isolate(holder)
		f.set(grantor, f.key, "new")
		for _, other := range []int{grantor, replica, bystander} {
			f.Network.Reset(f.Host(other), f.Host(holder)) // Discard the invalidation.
		}
		f.Network.HealAll()
		time.Sleep(10 * time.Second)
		require.Zero(t, f.caches[holder].Stats().NearInvalidations)
		f.read(holder, f.sibling, "old") // This read may have to reconnect, and then gets no lease.
		f.hold("old", f.sibling)
		f.read(holder, f.key, "new")
	})
}

// Rule 3: a holder whose lease has run out must still be sent the invalidation,
// because its next lease revives all its copies.
func TestLapsedLeaseIsNoConfirmation(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		time.Sleep(2 * lease.Duration)
		f.set(grantor, f.key, "new")
		synctest.Wait() // The holder gets no lease until it has confirmed.
		f.hold("old", f.sibling)
		f.read(holder, f.key, "new")
	})
}

// hastyExcept configures a heartbeat timeout that is shorter than a lease on
// all nodes but one. That node can be declared dead without noticing.
func hastyExcept(node int) config {
	return func(i int, c *peercache.Config) {
		c.Heartbeat = peercache.Heartbeat{Interval: 20 * time.Millisecond, Timeout: 200 * time.Millisecond}
		if i == node {
			c.Heartbeat.Timeout = time.Minute
		}
	}
}

// sees reports whether the view of node i includes another node.
func (f *fixture) sees(i, other int) bool {
	return slices.ContainsFunc(f.Nodes[i].Members(), func(m peercache.Member) bool {
		return m.Incarnation == f.incarnation(other)
	})
}

// Rule 3: a holder that has been declared dead may be alive and have a lease.
func TestLeavingViewIsNoConfirmation(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, hastyExcept(holder))
		f.hold("old", f.key)
		f.isolate(holder)
		f.WaitFor("the holder is declared dead", lease.Duration, func() bool { return !f.sees(grantor, holder) })
		require.Equal(t, peercache.SourceNear, f.read(holder, f.key, "old"))
		f.set(grantor, f.key, "new")
		f.requireNotStale()
	})
}

// Rule 4: a holder that can renew its lease but receives no invalidations loses
// the lease before the invalidation times out.
func TestRenewalIsShortenedByPendingInvalidation(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, patient)
		f.hold("old", f.key, f.sibling)
		// Only the connection that carries the invalidation stalls.
		f.delay(grantor, holder, 10*time.Second)
		wait := f.setLater(grantor)
		f.delay(grantor, holder, 0)
		for range 10 {
			time.Sleep(40 * time.Millisecond)
			f.read(holder, f.sibling, "old")
		}
		wait()
		require.Positive(t, f.caches[holder].Stats().LeaseRenewals)
		require.EqualValues(t, 1, f.caches[grantor].Stats().LeaseWaits)
		f.requireNotStale()
	})
}

// Rule 4: a lease counts from before its request, so a slow reply does not make
// it outlast the grantor's wait.
func TestLeaseCountsFromRequest(t *testing.T) {
	for name, renewal := range map[string]bool{"grant": false, "renewal": true} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{}, unreplicated, patient)
				f.hold("old", f.sibling)
				if renewal {
					f.hold("old", f.key)
					time.Sleep(lease.Duration * 3 / 4)
				}
				f.delay(grantor, holder, lag)
				wait := f.getLater()
				f.delay(grantor, holder, 10*time.Second)
				f.set(grantor, f.key, "new")
				wait()
				require.EqualValues(t, 1, f.caches[grantor].Stats().LeaseWaits)
				f.requireNotStale()
			})
		})
	}
}

// Rule 5: each side ends the subscription by itself.
func TestSubscriptionEnds(t *testing.T) {
	long.Medium(t)
	pause := func(i int) func(*fixture) {
		return func(f *fixture) {
			f.Pause(i)
			time.Sleep(1200 * time.Millisecond)
			f.isolate(i)
			f.Resume(i)
			time.Sleep(100 * time.Millisecond)
		}
	}
	kill := func(i int) func(*fixture) {
		return func(f *fixture) {
			f.Kill(i)
			f.WaitAgree()
		}
	}
	expel := func(i int) func(*fixture) {
		return func(f *fixture) {
			f.isolate(i)
			time.Sleep(time.Second)
			f.Network.HealAll()
			f.WaitAgree()
		}
	}
	leave := func(i int) func(*fixture) {
		return func(f *fixture) {
			f.isolate(i) // The handoff cannot finish.
			ctx := f.within(time.Second)
			go func() { _ = f.Nodes[i].Shutdown(ctx) }()
			time.Sleep(100 * time.Millisecond)
		}
	}
	for name, tc := range map[string]struct {
		event  func(*fixture)
		config config
		side   int // the node that must end the subscription
	}{
		"holder sees the grantor die": {event: kill(grantor), side: holder},
		"holder is paused":            {event: pause(holder), side: holder},
		"holder is declared dead":     {event: expel(holder), side: holder, config: hastyExcept(holder)},
		"holder leaves":               {event: leave(holder), side: holder},
		"holder closes":               {event: func(f *fixture) { f.Kill(holder) }, side: holder},
		"grantor sees the holder die": {event: kill(holder), side: grantor},
		"grantor is paused":           {event: pause(grantor), side: grantor},
		"grantor is declared dead":    {event: expel(grantor), side: grantor, config: hastyExcept(grantor)},
		"grantor leaves":              {event: leave(grantor), side: grantor},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{}, tc.config)
				s := f.internals(holder).NearLeases.Accept(f.request(), f.grant(grantor, f.incarnation(holder)))
				ended := s.Ended
				if tc.side == grantor {
					ended = func() bool {
						req := &mux.Request{Body: protocol.EncodeRenewNearLease(s.Number)}
						r := wire.NewReader(f.internals(grantor).NearLeases.ServeRenew(f.incarnation(holder), req).Body)
						return protocol.ReadGrant(&r).Subscription == 0
					}
				}
				require.False(t, ended())
				tc.event(f)
				require.True(t, ended())
			})
		})
	}
}

// Rule 5: a grantor that has ended a subscription still invalidates its copies,
// because the last lease may be running.
func TestLastLeaseOutlivesSubscription(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{})
		f.hold("old", f.key)
		f.internals(grantor).NearLeases.Reset()
		f.internals(grantor).NearLeases.Confirm(t.Context()) // Rule 7 no longer applies.
		f.delay(grantor, holder, lag)
		f.set(grantor, f.key, "new")
		f.requireNotStale()
	})
}

// Rule 6: a member requests no leases until all members have confirmed its
// routing table.
func TestNoLeasesUnderUnconfirmedTable(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, patient)
		f.Pause(bystander)
		f.Start(4)
		f.WaitFor("the table changes", time.Minute, func() bool { return f.sees(holder, 4) && f.sees(grantor, 4) })
		require.Equal(t, 20, f.poll(time.Second))
		f.Resume(bystander)
		f.WaitAgree()
		f.key = f.newKeys(1)[0]
		f.hold("old", f.key)
	})
}

// Rule 7: if the primary does not acknowledge a write or a Clear, the owner that
// executes it invalidates the key on all members.
func TestWriterCoversForFailedGrantor(t *testing.T) {
	for name, write := range map[string]func(*fixture){
		"Set":   func(f *fixture) { f.set(replica, f.key, "new") },
		"Clear": func(f *fixture) { f.clearShard(f.t.Context(), replica) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				f := newFixture(t, options{}, patient)
				f.hold("old", f.key)
				f.delay(replica, holder, lag/2)
				f.Kill(grantor)
				write(f)
				f.requireNotStale()
			})
		})
	}
}

// Rule 7: the primary dies after it has replicated a write, but before its invalidation
// has arrived. The replica knows the retried write, and must still invalidate the key.
func TestRetryCoversForFailedGrantor(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, patient)
		f.hold("old", f.key)
		f.delay(grantor, holder, lag)
		wait := f.setLater(bystander)
		f.delay(grantor, holder, 0)
		f.Network.Reset(f.Host(grantor), f.Host(holder)) // The invalidation is lost.
		f.Kill(grantor)
		wait()
		f.requireNotStale()
	})
}

// Rule 7: a new primary invalidates the key on the members that have not
// confirmed its table, because they may have a lease from the old primary.
func TestNewPrimaryCoversForOldGrantor(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		f := newFixture(t, options{}, hastyExcept(holder))
		keys := f.newKeys(30)
		f.hold("old", keys...)
		f.Vanish(grantor)
		time.Sleep(120 * time.Millisecond) // The holder must not be declared dead as well.
		f.isolate(holder)
		f.WaitFor("the table changes", lease.Duration, func() bool { return !f.sees(replica, grantor) })
		require.True(t, f.sees(replica, holder))
		// Pick a key whose write does not wait for the holder as its new replica.
		f.key = keys[slices.IndexFunc(keys, func(key string) bool {
			return slices.Equal(clustertest.OwnersOf(f.Cluster, key), []int{replica, bystander})
		})]
		require.Equal(t, peercache.SourceNear, f.read(holder, f.key, "old"))
		f.set(replica, f.key, "new")
		f.requireNotStale()
	})
}
