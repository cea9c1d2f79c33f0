package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/ratelimit"
)

// A service is the system that TestAlerts watches: pods that cache database rows, and that keep
// sessions and rate limits in the cache. It runs in virtual time.
type service struct {
	settings
	t       *testing.T
	rand    *rand.Rand // for the test's goroutine
	cluster *peercachetest.Cluster
	pods    []*pod // by index in the cluster, including the pods that have exited
	clients []*pod
	monitor *monitor

	conditions atomic.Pointer[conditions]
	lastKey    atomic.Int64 // number of the latest key that has been read only once
	// mayBeMinority is set if Shutdown may report writes that the other side of a partition lacks.
	mayBeMinority bool
}

// The settings of a service are fixed when it starts. Options that are not listed here have
// the library's defaults.
type settings struct {
	size          int   // number of pods
	copies        int   // Config.ReplicationFactor
	maxBytes      int64 // Config.MaxBytes
	maxValueBytes int
	cacheLoader   bool // whether to use Options.Load instead of GetOrLoad
	maxLoads      int
	ttl           time.Duration // of rows
	staleIfError  time.Duration
	linearizable  bool // whether the pods also have a Linearizable cache
	hasClient     bool // whether the job also has a client node
	initial       conditions

	heartbeatTimeout time.Duration
}

// The conditions of a service are its traffic and the state of its database.
type conditions struct {
	requestEvery time.Duration // on each pod, or 0 for no traffic
	hotRows      int           // number of the rows that are read again and again
	coldShare    float64       // share of the reads whose row is never read again
	rowBytes     int
	sessions     int
	sessionBytes int
	queryTime    time.Duration
	queryErr     error
	// queriesWaitFor, if not nil, blocks all queries until it is closed, whatever their contexts do.
	queriesWaitFor chan struct{}

	timeout time.Duration // deadline of each request, or 0

	// The clients of this share of the requests hang up after hangUpAfter. Each of these
	// requests reads hangUpKeys cold rows, or if that is 0, the same row as any other request.
	hangUpShare float64
	hangUpAfter time.Duration
	hangUpKeys  int
}

func defaultSettings() settings {
	return settings{size: 3, initial: conditions{
		requestEvery: time.Second, hotRows: 100, coldShare: 0.2, rowBytes: 200,
		sessions: 100, sessionBytes: 200, queryTime: 10 * time.Millisecond, timeout: time.Second,
	}}
}

// A pod is one process of the service.
type pod struct {
	*service
	index        int
	node         *peercache.Node
	read         func(ctx context.Context, keys []string) error
	clear        func(ctx context.Context) error // clears the rows
	sessionCache *peercache.Cache[[]byte]
	limiter      *ratelimit.Limiter

	stopTraffic context.CancelFunc
	abort       context.CancelFunc // cancels the running requests
	requests    sync.WaitGroup
	unscrape    func()
}

// A release creates the cache of rows in a pod.
type release func(*pod)

type oldRow struct {
	Price int
	Text  []byte
}

type newRow struct {
	Price string
	Stock int
	Text  []byte
}

func oldRelease(p *pod) { cacheRows(p, func(text []byte) oldRow { return oldRow{1, text} }) }

func newRelease(p *pod) { cacheRows(p, func(text []byte) newRow { return newRow{"1", 1, text} }) }

const dnsName = "peers"

// startService starts all pods at once.
func startService(t *testing.T, set settings, seed uint64) *service {
	s := &service{settings: set, t: t, rand: rand.New(rand.NewPCG(seed, 0))}
	s.conditions.Store(&set.initial)
	s.monitor = newMonitor(t, seed)
	s.cluster = peercachetest.NewCluster(t, 0, func(_ int, cfg *peercache.Config) { s.configure(cfg) })
	s.cluster.Network.DelayAll(500 * time.Microsecond)
	t.Cleanup(func() {
		for _, p := range slices.Concat(s.running(), s.clients) {
			p.exit()
		}
	})
	s.add(set.size, oldRelease)
	if set.hasClient {
		client := &pod{service: s, index: -1, node: s.cluster.StartClient(s.configure)}
		client.open(oldRelease)
		client.serve()
		s.clients = append(s.clients, client)
	}
	return s
}

func (s *service) configure(cfg *peercache.Config) {
	cfg.Join = []string{dnsName + ":" + peercachetest.Port}
	cfg.MaxBytes = s.maxBytes
	cfg.MaxValueBytes = s.maxValueBytes
	cfg.ReplicationFactor = s.copies
	cfg.Heartbeat.Timeout = s.heartbeatTimeout
	if s.linearizable {
		cfg.Consensus = consensus.New(consensus.Options{})
	}
}

// running returns the pods that have not exited, oldest first.
func (s *service) running() []*pod {
	return slices.DeleteFunc(slices.Clone(s.pods), func(p *pod) bool { return !s.cluster.IsRunning(p.index) })
}

// publish makes the DNS name resolve to the running pods and to the given new pods.
func (s *service) publish(indexes ...int) {
	for _, p := range s.running() {
		indexes = append(indexes, p.index)
	}
	s.cluster.Network.SetName(dnsName, s.cluster.Hosts(indexes...)...)
}

// add starts pods, and sends them traffic once they are ready.
func (s *service) add(count int, r release) {
	var indexes []int
	for i := range count {
		indexes = append(indexes, len(s.pods)+i)
	}
	s.publish(indexes...)
	s.cluster.StartTogether(indexes...)
	for _, i := range indexes {
		p := &pod{service: s, index: i, node: s.cluster.Nodes[i]}
		p.open(r)
		s.pods = append(s.pods, p)
	}
	ctx, cancel := context.WithTimeout(s.t.Context(), 2*time.Minute)
	defer cancel()
	for _, i := range indexes {
		require.NoError(s.t, s.pods[i].node.WaitReady(ctx))
		s.pods[i].serve()
	}
}

// remove lets pods finish their requests and leave the cluster, all at once.
func (s *service) remove(pods ...*pod) {
	var wg sync.WaitGroup
	for _, p := range pods {
		wg.Go(func() {
			p.stopTraffic()
			p.requests.Wait()
			err := p.node.Shutdown(s.t.Context())
			if err != nil && (!s.mayBeMinority || !errors.Is(err, peercache.ErrUnavailable)) {
				s.t.Errorf("pod %d: %v", p.index, err)
			}
			p.exit()
		})
	}
	wg.Wait()
	for _, p := range pods {
		s.cluster.Kill(p.index)
	}
	s.publish()
}

func (s *service) kill(p *pod) {
	s.cluster.Kill(p.index)
	p.exit()
	s.publish()
}

// deploy replaces the given pods one at a time, in the given total time.
func (s *service) deploy(pods []*pod, r release, total time.Duration) {
	step := total / time.Duration(len(pods))
	for _, old := range pods {
		start := time.Now()
		s.add(1, r)
		time.Sleep(step / 2) // The readiness probe takes a while.
		s.remove(old)
		time.Sleep(step - time.Since(start))
	}
}

// during applies a change to the conditions for the time d.
func (s *service) during(d time.Duration, change func(*conditions)) {
	before := s.conditions.Load()
	changed := *before
	change(&changed)
	s.conditions.Store(&changed)
	time.Sleep(d)
	s.conditions.Store(before)
}

// open creates the caches of p, and lets Prometheus scrape it.
func (p *pod) open(r release) {
	r(p)
	var err error
	sessions := peercache.Options[[]byte]{TTL: 24 * time.Hour, MinBytes: 256 << 10}
	p.sessionCache, err = peercache.New(p.node, "sessions", sessions)
	require.NoError(p.t, err)
	p.limiter, err = ratelimit.New(p.node, "limits", 1000, time.Minute)
	require.NoError(p.t, err)
	if p.linearizable {
		_, err = peercache.New(p.node, "quotas", peercache.Options[int64]{Consistency: peercache.Linearizable})
		require.NoError(p.t, err)
	}
	p.unscrape = p.monitor.watch(p.node)
	p.stopTraffic = func() {}
	p.abort = func() {}
}

func cacheRows[V any](p *pod, newValue func(text []byte) V) {
	queryMany := func(ctx context.Context, keys []string) (map[string]V, error) {
		c := p.conditions.Load()
		if c.queriesWaitFor != nil {
			<-c.queriesWaitFor
		}
		if !sleep(ctx, c.queryTime) {
			return nil, errors.New("canceling statement due to user request") // as in lib/pq
		}
		rows := make(map[string]V)
		for _, key := range keys {
			rows[key] = newValue(randomBytes(c.rowBytes))
		}
		return rows, c.queryErr
	}
	query := func(ctx context.Context, key string) (V, error) {
		rows, err := queryMany(ctx, []string{key})
		return rows[key], err
	}
	opts := peercache.Options[V]{MaxLoads: p.maxLoads, TTL: p.ttl, StaleIfError: p.staleIfError}
	if p.cacheLoader {
		opts.Load = query
		opts.LoadMany = queryMany
	}
	rows, err := peercache.New(p.node, "rows", opts)
	require.NoError(p.t, err)
	p.clear = rows.Clear
	p.read = func(ctx context.Context, keys []string) (err error) {
		switch {
		case p.cacheLoader && len(keys) == 1:
			_, err = rows.Get(ctx, keys[0])
		case p.cacheLoader:
			_, err = rows.GetMany(ctx, keys)
		case len(keys) == 1:
			_, err = rows.GetOrLoad(ctx, keys[0], func(ctx context.Context) (V, error) { return query(ctx, keys[0]) })
		default:
			_, err = rows.GetManyOrLoad(ctx, keys, queryMany)
		}
		return err
	}
}

// sleep waits for the time d or the end of ctx, and reports whether ctx is still active.
func sleep(ctx context.Context, d time.Duration) bool {
	task.Sleep(ctx, d)
	return ctx.Err() == nil
}

// randomBytes returns bytes that cannot be compressed.
func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{byte(rand.Int()), byte(rand.Int()), byte(rand.Int())}).Read(b)
	return b
}

// serve starts the traffic of p.
func (p *pod) serve() {
	var alive, serving context.Context
	alive, p.abort = context.WithCancel(context.Background())
	serving, p.stopTraffic = context.WithCancel(alive)
	random := rand.New(rand.NewPCG(p.rand.Uint64(), 0))
	p.requests.Go(func() {
		for serving.Err() == nil {
			c := p.conditions.Load()
			if c.requestEvery == 0 {
				sleep(serving, time.Second)
				continue
			}
			r := p.newRequest(c, random)
			p.requests.Go(func() { p.handle(alive, r) })
			sleep(serving, c.requestEvery/2+time.Duration(random.Int64N(int64(c.requestEvery))))
		}
	})
}

// A request checks a rate limit, saves a session, and reads rows.
type request struct {
	*conditions
	user    string
	rows    []string
	hangsUp bool
}

func (p *pod) newRequest(c *conditions, random *rand.Rand) request {
	r := request{conditions: c, user: fmt.Sprint("user-", random.IntN(c.sessions))}
	r.hangsUp = random.Float64() < c.hangUpShare
	coldRows := 0
	if r.hangsUp && c.hangUpKeys > 0 {
		coldRows = c.hangUpKeys
	} else if random.Float64() < c.coldShare {
		coldRows = 1
	} else {
		r.rows = []string{fmt.Sprint("hot-", random.IntN(c.hotRows))}
	}
	for range coldRows {
		r.rows = append(r.rows, fmt.Sprint("cold-", p.lastKey.Add(1)))
	}
	return r
}

// handle ignores errors, because the test looks only at the signals that they cause.
func (p *pod) handle(ctx context.Context, r request) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if r.hangsUp {
		defer time.AfterFunc(r.hangUpAfter, cancel).Stop()
	}
	if r.timeout > 0 {
		ctx, cancel = context.WithTimeout(ctx, r.timeout)
		defer cancel()
	}
	var wg sync.WaitGroup
	wg.Go(func() { _, _ = p.limiter.Allow(ctx, r.user) })
	wg.Go(func() { _ = p.sessionCache.Set(ctx, r.user, randomBytes(r.sessionBytes), peercache.WithTags(r.user)) })
	_ = p.read(ctx, r.rows)
	wg.Wait()
}

func (p *pod) isMember(m peercache.Member) bool { return m.Incarnation == p.node.Self().Incarnation }

// exit ends the requests and the scrapes of p.
func (p *pod) exit() {
	p.unscrape()
	p.abort()
	p.requests.Wait()
}
