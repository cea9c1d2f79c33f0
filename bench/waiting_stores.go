package main

import (
	"context"
	"database/sql"
	"fmt"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// The contenders of the waiting section.
const (
	getOrLoadContender    = "peercache GetOrLoad"
	optionsLoadContender  = "peercache Options.Load"
	cacheAsideContender   = "cache-aside"
	singleflightContender = "singleflight"
)

// A queryFunc runs a database query. The row itself does not matter.
type queryFunc func(context.Context) error

// A waitingStore is the cache of all members in the waiting section.
type waitingStore interface {
	// read reads a key on a member, and runs query if the caller has to load the key.
	read(ctx context.Context, member int, key string, query queryFunc) error
	delete(key string)
	// slowDown adds a member that makes no calls, and delays its messages.
	slowDown(member int, delay time.Duration)
}

// newWaitingStore returns the store of a contender. Options.Load runs query.
func newWaitingStore(t *testing.T, contender string, w waitingWorkload, query queryFunc) waitingStore {
	if !isPeercache(contender) {
		s := &sharedStore{workload: w, expiries: make(map[string]time.Time)}
		if contender == singleflightContender {
			s.groups = make([]singleflight.Group, w.members)
		}
		return s
	}
	if contender == getOrLoadContender {
		query = nil
	}
	s := &peerStore{t: t, cluster: peercachetest.NewCluster(t, w.members), workload: w, load: query}
	s.cluster.Network.DelayAll(time.Millisecond)
	for _, node := range s.cluster.Nodes {
		s.open(node)
	}
	time.Sleep(10 * time.Second) // until no member is treated as a newcomer
	return s
}

// A peerStore is a peercache cluster.
type peerStore struct {
	t        *testing.T
	cluster  *peercachetest.Cluster
	workload waitingWorkload
	load     queryFunc // nil for GetOrLoad
	members  []peerMember
}

// A peerMember hides the value type of a member's cache.
type peerMember struct {
	read   func(ctx context.Context, key string, query queryFunc) error
	delete func(ctx context.Context, keys ...string) error
}

// The value types of two releases.
type (
	oldRow struct{ Name string }
	newRow struct{ Name, Email string }
)

func (s *peerStore) open(node *peercache.Node) {
	if len(s.members)%s.workload.releases == 0 {
		s.members = append(s.members, openMember(s, node, oldRow{"Ada"}))
	} else {
		s.members = append(s.members, openMember(s, node, newRow{"Ada", "ada@example.com"}))
	}
}

func openMember[V any](s *peerStore, node *peercache.Node, row V) peerMember {
	opts := peercache.Options[V]{TTL: s.workload.ttl}
	if s.workload.releases > 1 {
		opts.StaleIfError = time.Hour
	}
	if s.load != nil {
		opts.Load = func(ctx context.Context, _ string) (V, error) { return row, s.load(ctx) }
		opts.Errors = []error{sql.ErrNoRows} // Otherwise the callers could not recognize it.
	}
	cache, err := peercache.New(node, "rows", opts)
	if err != nil {
		s.t.Fatal(err)
	}
	read := func(ctx context.Context, key string, query queryFunc) (err error) {
		if s.load != nil {
			_, err = cache.Get(ctx, key)
		} else {
			_, err = cache.GetOrLoad(ctx, key, func(ctx context.Context) (V, error) { return row, query(ctx) })
		}
		return err
	}
	return peerMember{read, cache.Delete}
}

func (s *peerStore) read(ctx context.Context, member int, key string, query queryFunc) error {
	return s.members[member].read(ctx, key, query)
}

func (s *peerStore) delete(key string) {
	if err := s.members[0].delete(context.Background(), key); err != nil {
		s.t.Error(err)
	}
}

func (s *peerStore) slowDown(member int, delay time.Duration) {
	s.open(s.cluster.Start(member))
	s.cluster.WaitAgree()
	time.Sleep(10 * time.Second)
	for other := range member {
		s.cluster.Network.Delay(s.cluster.Host(member), s.cluster.Host(other), delay)
	}
}

// A sharedStore is cache-aside with an ideal cache server. Each release has its own keys.
type sharedStore struct {
	workload waitingWorkload
	groups   []singleflight.Group // by member; nil without singleflight

	mu       sync.Mutex
	expiries map[string]time.Time
}

// roundTrip runs f on the server.
func (s *sharedStore) roundTrip(f func()) {
	time.Sleep(time.Millisecond)
	s.mu.Lock()
	f()
	s.mu.Unlock()
	time.Sleep(time.Millisecond)
}

func (s *sharedStore) read(ctx context.Context, member int, key string, query queryFunc) error {
	key = fmt.Sprint(member%s.workload.releases, "/", key)
	var hit bool
	s.roundTrip(func() {
		expiry, ok := s.expiries[key]
		hit = ok && (s.workload.ttl == 0 || time.Now().Before(expiry))
	})
	if hit {
		return nil
	}
	fill := func() (any, error) {
		err := query(ctx)
		if err == nil {
			s.roundTrip(func() { s.expiries[key] = time.Now().Add(s.workload.ttl) })
		}
		return nil, err
	}
	if s.groups == nil {
		_, err := fill()
		return err
	}
	select {
	case result := <-s.groups[member].DoChan(key, fill):
		return result.Err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *sharedStore) delete(key string) { s.roundTrip(func() { delete(s.expiries, "0/"+key) }) }

// slowDown does nothing, because the cache server does not depend on any member.
func (*sharedStore) slowDown(int, time.Duration) {}
