package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/golang/groupcache"
	"github.com/maypok86/otter/v2"
	"github.com/redis/rueidis"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/ratelimit"
)

// Names of the contenders that the service section reports ratios for.
const (
	servicePeercache = "peercache"
	serviceTwoTier   = "otter + Redis pub/sub"
	serviceRedis     = "plain Redis"
)

// redisBackend names the Backend whose server the service section uses.
const redisBackend = "redis, rueidis"

// A serviceCache is one process's handle on a cache of accounts. It must be
// safe for concurrent use, and is released by exiting the process.
type serviceCache interface {
	// get returns the version of the decoded account, loading it on a miss. An
	// absent account has version 0.
	get(ctx context.Context, key string) (version uint32, err error)
	set(ctx context.Context, key string, value account) error
	delete(ctx context.Context, key string) error
	increment(ctx context.Context, key string) error
	// requests returns the number of round trips that this process has made.
	requests() int64
	// waitMembers blocks until the cache is ready for use by n processes.
	waitMembers(ctx context.Context, n int) error
	// remoteReads returns the number of reads so far that were not served from
	// the memory of this process.
	remoteReads() int64
}

type accountLoader func(ctx context.Context, key string) (account, error)

// A serviceContender is one way to cache the data of a service.
type serviceContender struct {
	name        string
	open        func(memberConfig, accountLoader) (serviceCache, error)
	needsRedis  bool
	noLocalTier bool // whether every read leaves the process
	readOnly    bool // whether the cache does not support writes
}

func serviceContenders() []serviceContender {
	openRedis := func(clientSide bool) func(memberConfig, accountLoader) (serviceCache, error) {
		return func(config memberConfig, load accountLoader) (serviceCache, error) {
			return newRedisService(config, load, clientSide)
		}
	}
	return []serviceContender{
		{name: servicePeercache, open: openPeercacheService},
		{name: serviceTwoTier, open: openTwoTierService, needsRedis: true},
		{name: "Redis client-side caching", open: openRedis(true), needsRedis: true},
		{name: serviceRedis, open: openRedis(false), needsRedis: true, noLocalTier: true},
		{name: redisReplicated, open: openReplicatedService, needsRedis: true, noLocalTier: true},
		{name: "groupcache", open: openGroupService, readOnly: true},
	}
}

// runs reports whether the contender is measured in a workload.
func (c serviceContender) runs(r serviceRow) bool {
	switch {
	case c.name == servicePeercache:
		return true
	case r.Shape == shapeLimiter, r.Shape == shapeSessions:
		return c.name == serviceRedis
	case c.name == redisReplicated:
		return r.onlyWrites() || (r.Writes > 0 && r.Shape == "" && r.Processes == serviceProcesses)
	case r.onlyWrites():
		return c.name == serviceRedis
	case r.Shape == shapeBytes, r.Shape == shapeUniform:
		return c.needsRedis
	case r.Shape != "":
		return c.name == serviceTwoTier
	}
	return !c.readOnly || r.Writes == 0
}

func serviceContenderByName(name string) (serviceContender, error) {
	for _, c := range serviceContenders() {
		if c.name == name {
			return c, nil
		}
	}
	return serviceContender{}, fmt.Errorf("unknown contender %q", name)
}

// A peercacheService has the methods that do not depend on the value type.
type peercacheService[V any] struct {
	cache    *peercache.Cache[V]
	counters *peercache.Cache[int64]
}

// A structService stores accounts in peercache as structs.
type structService struct{ peercacheService[account] }

// A bytesService stores accounts in peercache as raw bytes.
type bytesService struct{ peercacheService[[]byte] }

var errNotCounted = errors.New("the rate limiter denied a call or decided locally")

// A limiterService increments its counters by calling a rate limiter.
type limiterService struct {
	structService
	limiter *ratelimit.Limiter
}

// increment fails unless the shared counter has allowed the call, because the
// other outcomes can be much cheaper.
func (s limiterService) increment(ctx context.Context, key string) error {
	result, err := s.limiter.Allow(ctx, key)
	if err == nil && (result.Local || !result.Allowed) {
		return errNotCounted
	}
	return err
}

// A countingCodec counts the calls of Decode.
type countingCodec struct{ codec.Codec[account] }

func (c countingCodec) Decode(data []byte) (account, error) {
	decodes.Add(1)
	return c.Codec.Decode(data)
}

func openPeercacheService(config memberConfig, load accountLoader) (serviceCache, error) {
	node, err := peercache.Start(context.Background(),
		peercache.Config{Listen: config.Addrs[config.Index], Join: config.Addrs})
	if err != nil {
		return nil, err
	}
	if config.Shape == shapeSessions {
		cache, err := peercache.New(node, "sessions", peercache.Options[[]byte]{IdleTTL: sessionIdleTTL})
		return bytesService{peercacheService[[]byte]{cache: cache}}, err
	}
	if config.Shape == shapeBytes {
		cache, err := peercache.New(node, "accounts", peercache.Options[[]byte]{
			TTL: serviceTTL,
			Load: func(ctx context.Context, key string) ([]byte, error) {
				v, err := load(ctx, key)
				return v.raw(), err
			},
		})
		return bytesService{peercacheService[[]byte]{cache: cache}}, err
	}
	defaultCodec, _, err := codec.For[account](nil)
	if err != nil {
		return nil, errors.Join(err, node.Close())
	}
	cache, err := peercache.New(node, "accounts", peercache.Options[account]{
		Load: load, TTL: serviceTTL, NegativeTTL: serviceTTL, Codec: countingCodec{defaultCodec},
	})
	if err != nil {
		return nil, errors.Join(err, node.Close())
	}
	if config.Shape == shapeLimiter {
		limiter, err := ratelimit.New(node, "limits", math.MaxInt32, time.Minute)
		return limiterService{structService{peercacheService[account]{cache: cache}}, limiter}, err
	}
	counters, err := peercache.New(node, "counters", peercache.Options[int64]{})
	return structService{peercacheService[account]{cache, counters}}, err
}

func (s peercacheService[V]) increment(ctx context.Context, key string) error {
	_, err := peercache.Increment(ctx, s.counters, key, 1)
	return err
}

func (s structService) get(ctx context.Context, key string) (uint32, error) {
	v, err := s.cache.Get(ctx, key)
	if err != nil && errors.Is(err, peercache.ErrNotFound) {
		return 0, nil
	}
	return v.Version, err
}

func (s peercacheService[V]) delete(ctx context.Context, key string) error {
	return s.cache.Delete(ctx, key)
}

func (s peercacheService[V]) requests() (n int64) {
	for _, p := range s.cache.Node().Stats().Peers {
		n += p.Answers
	}
	return n
}

func (s structService) set(ctx context.Context, key string, value account) error {
	return s.cache.Set(ctx, key, value)
}

func (s peercacheService[V]) waitMembers(ctx context.Context, n int) error {
	return waitPeercacheMembers(ctx, &peercacheGetter{node: s.cache.Node()}, n)
}

func (s peercacheService[V]) remoteReads() int64 {
	stats := s.cache.Stats()
	return stats.Gets - stats.StoreHits - stats.NearHits
}

func (s bytesService) get(ctx context.Context, key string) (uint32, error) {
	data, err := s.cache.Get(ctx, key)
	if err != nil {
		return 0, err
	}
	return rawVersion(data), nil
}

func (s bytesService) set(ctx context.Context, key string, value account) error {
	return s.cache.Set(ctx, key, value.raw())
}

// A redisService uses Redis in the cache-aside pattern.
type redisService struct {
	client     rueidis.Client
	load       accountLoader
	clientSide bool         // whether to use server-assisted client-side caching
	wait       bool         // whether writes wait for a replica
	raw        bool         // whether values are raw bytes instead of JSON
	sessions   bool         // whether a read extends the expiry
	remote     atomic.Int64 // reads sent to Redis
	writes     atomic.Int64 // other round trips
}

func newRedisService(config memberConfig, load accountLoader, clientSide bool) (*redisService, error) {
	client, err := rueidis.NewClient(rueidis.ClientOption{
		InitAddress:       []string{config.Redis},
		DisableCache:      !clientSide,
		ForceSingleClient: true,
	})
	if err != nil {
		return nil, err
	}
	return &redisService{
		client:     client,
		load:       load,
		clientSide: clientSide,
		raw:        config.Shape == shapeBytes || config.Shape == shapeSessions,
		sessions:   config.Shape == shapeSessions,
	}, nil
}

func openReplicatedService(config memberConfig, load accountLoader) (serviceCache, error) {
	s, err := newRedisService(config, load, false)
	if err != nil {
		return nil, err
	}
	s.wait = true
	return s, nil
}

func (s *redisService) encode(v account) ([]byte, error) {
	if s.raw {
		return v.raw(), nil
	}
	return json.Marshal(v)
}

func (s *redisService) decode(data []byte) (account, error) {
	if s.raw {
		// Bio refers to the bytes without copying them, so that otter retains them.
		return account{Version: rawVersion(data), Bio: rueidis.BinaryString(data)}, nil
	}
	decodes.Add(1)
	var v account
	err := json.Unmarshal(data, &v)
	return v, err
}

// fetch reads an account from Redis, or from the database on a miss.
func (s *redisService) fetch(ctx context.Context, key string) (v account, err error) {
	var reply rueidis.RedisResult
	switch {
	case s.clientSide:
		reply = s.client.DoCache(ctx, s.client.B().Get().Key(key).Cache(), serviceTTL)
	case s.sessions:
		reply = s.client.Do(ctx, s.client.B().Getex().Key(key).Ex(sessionIdleTTL).Build())
	default:
		reply = s.client.Do(ctx, s.client.B().Get().Key(key).Build())
	}
	if !reply.IsCacheHit() {
		s.remote.Add(1)
	}
	data, err := reply.AsBytes()
	if err == nil {
		return s.decode(data)
	}
	if !rueidis.IsRedisNil(err) {
		return v, err
	}
	// An absent account is cached as the zero account.
	if v, err = s.load(ctx, key); err != nil && !errors.Is(err, peercache.ErrNotFound) {
		return v, err
	}
	if data, err = s.encode(v); err != nil {
		return v, err
	}
	s.writes.Add(1)
	// NX prevents the loaded value from overwriting a concurrent write.
	fill := s.client.B().Set().Key(key).Value(rueidis.BinaryString(data)).Nx().Ex(serviceTTL).Build()
	if err := s.client.Do(ctx, fill).Error(); err != nil && !rueidis.IsRedisNil(err) {
		return v, err
	}
	return v, nil
}

// store writes an account to Redis, followed by the extra commands in the same
// round trip.
func (s *redisService) store(ctx context.Context, key string, value account, extra ...rueidis.Completed) error {
	data, err := s.encode(value)
	if err != nil {
		return err
	}
	set := s.client.B().Set().Key(key).Value(rueidis.BinaryString(data)).Ex(serviceTTL).Build()
	return s.pipeline(ctx, append([]rueidis.Completed{set}, extra...)...)
}

func (s *redisService) delete(ctx context.Context, key string) error {
	return s.pipeline(ctx, s.client.B().Del().Key(key).Build())
}

// pipeline sends writes in one round trip.
func (s *redisService) pipeline(ctx context.Context, commands ...rueidis.Completed) (err error) {
	s.writes.Add(1)
	if s.wait {
		// rueidis gives a pipeline with WAIT its own connection, so reads are not delayed.
		commands = append(commands, s.client.B().Wait().Numreplicas(1).Timeout(waitMillis).Build())
	}
	replies := s.client.DoMulti(ctx, commands...)
	for _, reply := range replies {
		err = errors.Join(err, reply.Error())
	}
	if s.wait && err == nil {
		if replicas, _ := replies[len(replies)-1].AsInt64(); replicas != 1 {
			return errNotReplicated
		}
	}
	return err
}

func (s *redisService) get(ctx context.Context, key string) (uint32, error) {
	v, err := s.fetch(ctx, key)
	return v.Version, err
}

func (s *redisService) set(ctx context.Context, key string, value account) error {
	return s.store(ctx, key, value)
}

func (s *redisService) increment(ctx context.Context, key string) error {
	incr := s.client.B().Incr().Key("n" + key).Build()
	if s.wait {
		return s.pipeline(ctx, incr)
	}
	s.writes.Add(1)
	return s.client.Do(ctx, incr).Error()
}

func (s *redisService) waitMembers(context.Context, int) error { return nil }
func (s *redisService) requests() int64                        { return s.remote.Load() + s.writes.Load() }
func (s *redisService) remoteReads() int64                     { return s.remote.Load() }

// invalidationChannel is the Redis channel of a twoTierService. Each message
// holds the writer's address, a space and the key.
const invalidationChannel = "invalidations"

// A twoTierService keeps decoded accounts in otter, in front of Redis. A write
// publishes its key, and the other processes drop their copies on receipt.
type twoTierService struct {
	*redisService
	self   string
	local  *otter.Cache[string, account]
	loader otter.Loader[string, account]
}

func openTwoTierService(config memberConfig, load accountLoader) (serviceCache, error) {
	redis, err := newRedisService(config, load, false)
	if err != nil {
		return nil, err
	}
	local, err := otter.New(&otter.Options[string, account]{
		MaximumSize:      2 * config.Keys,
		ExpiryCalculator: otter.ExpiryWriting[string, account](serviceTTL),
	})
	if err != nil {
		return nil, err
	}
	s := &twoTierService{redis, config.Addrs[config.Index], local, otter.LoaderFunc[string, account](redis.fetch)}
	subscriber, _ := redis.client.Dedicate()
	subscriber.SetPubSubHooks(rueidis.PubSubHooks{OnMessage: func(m rueidis.PubSubMessage) {
		if writer, key, _ := strings.Cut(m.Message, " "); writer != s.self {
			local.Invalidate(key)
		}
	}})
	subscribe := subscriber.B().Subscribe().Channel(invalidationChannel).Build()
	return s, subscriber.Do(context.Background(), subscribe).Error()
}

func (s *twoTierService) get(ctx context.Context, key string) (uint32, error) {
	v, err := s.local.Get(ctx, key, s.loader)
	return v.Version, err
}

func (s *twoTierService) publish(key string) rueidis.Completed {
	return s.client.B().Publish().Channel(invalidationChannel).Message(s.self + " " + key).Build()
}

func (s *twoTierService) delete(ctx context.Context, key string) error {
	defer s.local.Invalidate(key)
	return s.pipeline(ctx, s.client.B().Del().Key(key).Build(), s.publish(key))
}

func (s *twoTierService) set(ctx context.Context, key string, value account) error {
	if err := s.store(ctx, key, value, s.publish(key)); err != nil {
		return err
	}
	s.local.Set(key, value)
	return nil
}

type groupService struct{ group *groupcache.Group }

func openGroupService(config memberConfig, load accountLoader) (serviceCache, error) {
	// groupcache uses the default transport, which keeps too few idle
	// connections for this many callers.
	http.DefaultTransport = pooledTransport()
	self := config.Addrs[config.Index]
	maxBytes := cmp.Or(config.MaxBytes, groupBytes)
	g, err := joinSizedGroup(self, config.Addrs, maxBytes, func(ctx context.Context, key string) ([]byte, error) {
		v, err := load(ctx, key)
		if err != nil {
			return nil, err
		}
		return json.Marshal(v)
	})
	if err != nil {
		return nil, err
	}
	return groupService{g.(*groupGetter).g}, nil
}

func (s groupService) get(ctx context.Context, key string) (uint32, error) {
	var data []byte
	if err := s.group.Get(ctx, key, groupcache.AllocatingByteSliceSink(&data)); err != nil {
		return 0, err
	}
	var v account
	err := json.Unmarshal(data, &v)
	return v.Version, err
}

func (s groupService) set(context.Context, string, account) error { return errors.ErrUnsupported }
func (s groupService) waitMembers(context.Context, int) error     { return nil }
func (s groupService) remoteReads() int64                         { return s.group.Stats.Loads.Get() }
func (s groupService) increment(context.Context, string) error    { return errors.ErrUnsupported }
func (s groupService) delete(context.Context, string) error       { return errors.ErrUnsupported }
func (s groupService) requests() int64                            { return s.group.Stats.PeerLoads.Get() }
