package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache"
)

const (
	batchKeys    = 100 // keys per GetMany or SetMany
	batchCallers = 16
	batchValue   = 128 // value size in bytes
	writeCallers = 64
	writeMembers = 3
)

// batchSection compares GetMany and SetMany with their Redis equivalents.
func batchSection() *Section {
	return &Section{
		Name:  "batch",
		Title: "Batch throughput",
		Text: fmt.Sprintf("%d callers read or write %d values of %d bytes per call on one server, whose CPU "+
			"time is shown. Redis gets MGET and pipelined SETs from go-redis.",
			batchCallers, batchKeys, batchValue),
		Contenders: []string{"peercache", "redis"},
		Columns: []Column{
			{Figure: "get", Heading: "GetMany, k keys/s", HigherIsBetter: true},
			{Figure: "getKB", Heading: "GetMany, KB allocated per call", Digits: 1},
			{Figure: "set", Heading: "SetMany, k keys/s", HigherIsBetter: true},
			{Figure: "setCPU", Heading: "SetMany, µs of CPU per key", Digits: 2},
		},
		Measure: measureBatches,
		Serve:   serveBatchMember,
	}
}

// replicatedSection measures concurrent writes of single keys to a replicated cache.
func replicatedSection() *Section {
	return &Section{
		Name:  "replicated",
		Title: "Replicated writes",
		Text: fmt.Sprintf("%d callers write values of %d bytes. peercache stores two copies on %d members. "+
			"Redis stores one copy, or two with a replica. CPU covers all processes. Pipelines "+
			"have %d commands.",
			writeCallers, batchValue, writeMembers, frontPipeline),
		Contenders: []string{"peercache", "redis", redisReplicated},
		Columns: []Column{
			{Figure: "set", Heading: "Set, k keys/s", HigherIsBetter: true},
			{Figure: "setCPU", Heading: "Set, µs of CPU per key", Digits: 1},
			{Figure: "lone", Heading: "Set with one caller, µs"},
			{Figure: "SET16", Heading: "Redis SET, pipelined, k/s", HigherIsBetter: true},
		},
		Measure: measureReplicated,
		Serve:   serveBatchMember,
	}
}

// serveBatchMember runs Redis, or a peercache member with a Redis front. It prints
// the address for clients, the process ID and, for a member, the front's address.
func serveBatchMember(contender string, join []string) error {
	if !isPeercache(contender) {
		return externalBackends()[0].Serve(Data{}, func(addr string, pid int) { fmt.Println(addr, pid, addr) })
	}
	config := peercache.Config{Listen: "127.0.0.1:0", Join: join}
	return runFront(config, func(nodeAddr string, frontAddr net.Addr) { fmt.Println(nodeAddr, os.Getpid(), frontAddr) })
}

// A batchTarget is a client of the servers under test.
type batchTarget struct {
	pids      []int  // process IDs of the servers
	redisAddr string // address at which one server accepts Redis commands

	getMany func(ctx context.Context, keys []string) (found int, err error)
	setMany func(ctx context.Context, values map[string][]byte) error
	set     func(ctx context.Context, key string, value []byte) error
}

// withBatchTarget starts a contender's servers and calls measure with a client.
// Redis has one server, or two with a replica.
func withBatchTarget(contender string, members int, s Settings, measure func(*batchTarget) error) (err error) {
	if !isPeercache(contender) {
		if _, err := exec.LookPath("redis-server"); err != nil {
			return err
		}
		members = 1
		if contender == redisReplicated {
			members = 2
		}
	}
	var t batchTarget
	var addrs []string
	for range members {
		srv, startErr := startServer("batch", contender, nil, addrs...)
		if startErr != nil {
			return startErr
		}
		defer func() { err = errors.Join(err, srv.stop()) }()
		fields := strings.Fields(srv.readyLine)
		pid, _ := strconv.Atoi(fields[1])
		addrs = append(addrs, fields[0])
		t.pids = append(t.pids, pid)
		t.redisAddr = fields[2]
	}
	if !isPeercache(contender) {
		client := redis.NewClient(&redis.Options{Addr: addrs[0], PoolSize: writeCallers})
		defer client.Close()
		t.useRedis(client)
		if contender == redisReplicated {
			if err := attachReplica(addrs[0], addrs[1]); err != nil {
				return err
			}
			t.redisAddr = addrs[0]
			t.set = func(ctx context.Context, key string, v []byte) error { return setAndWait(ctx, client, key, v) }
		}
		return measure(&t)
	}
	node, err := joinAsClient(peercache.Config{Join: addrs}, s)
	if err != nil {
		return err
	}
	defer node.Close()
	// Without leases, every read goes to the server.
	cache, err := peercache.New(node, "bench", peercache.Options[[]byte]{DisableNearLeases: true})
	if err != nil {
		return err
	}
	t.getMany = func(ctx context.Context, keys []string) (int, error) {
		values, err := cache.GetMany(ctx, keys)
		return len(values), err
	}
	t.setMany = func(ctx context.Context, values map[string][]byte) error { return cache.SetMany(ctx, values) }
	t.set = func(ctx context.Context, key string, value []byte) error { return cache.Set(ctx, key, value) }
	return measure(&t)
}

func (t *batchTarget) useRedis(client *redis.Client) {
	t.getMany = func(ctx context.Context, keys []string) (int, error) {
		values, err := client.MGet(ctx, keys...).Result()
		return len(slices.DeleteFunc(values, func(v any) bool { return v == nil })), err
	}
	t.setMany = func(ctx context.Context, values map[string][]byte) error {
		pipeline := client.Pipeline()
		for key, value := range values {
			pipeline.Set(ctx, key, value, 0)
		}
		_, err := pipeline.Exec(ctx)
		return err
	}
	t.set = func(ctx context.Context, key string, value []byte) error { return client.Set(ctx, key, value, 0).Err() }
}

// A loopResult describes one run of callLoop.
type loopResult struct {
	perSecond            float64 // calls per second
	serverCPU, clientCPU float64 // microseconds per call
	allocated            float64 // bytes per call in this process
}

// callLoop calls f from several goroutines for the given duration, and at least
// minCalls times. Each call receives the next number, starting from 0.
func (t *batchTarget) callLoop(
	callers, minCalls int, length time.Duration, f func(ctx context.Context, i int) error,
) (loopResult, error) {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	serverStart, _ := cpuTime(t.pids...)
	clientStart, _ := processTime()
	start := time.Now()
	var next atomic.Int64
	var group errgroup.Group
	for range callers {
		group.Go(func() error {
			for next.Load() < int64(minCalls) || time.Since(start) < length {
				if err := f(context.Background(), int(next.Add(1)-1)); err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := group.Wait()
	calls := float64(next.Load())
	elapsed := time.Since(start)
	serverEnd, _ := cpuTime(t.pids...)
	clientEnd, _ := processTime()
	runtime.ReadMemStats(&after)
	return loopResult{
		perSecond: calls / elapsed.Seconds(),
		serverCPU: float64((serverEnd - serverStart).Microseconds()) / calls,
		clientCPU: float64((clientEnd - clientStart).Microseconds()) / calls,
		allocated: float64(after.TotalAlloc-before.TotalAlloc) / calls,
	}, err
}

func measureBatches(contender string, s Settings) (Figures, error) {
	d := newData(batchValue)
	keys := slices.Collect(slices.Chunk(d.Keys[:len(d.Keys)/batchKeys*batchKeys], batchKeys))
	var values []map[string][]byte
	for _, batch := range keys {
		values = append(values, Data{Size: d.Size, Keys: batch}.values())
	}
	f := Figures{}
	return f, withBatchTarget(contender, 1, s, func(t *batchTarget) error {
		set, err := t.callLoop(batchCallers, len(keys), 4*s.Time, func(ctx context.Context, i int) error {
			return t.setMany(ctx, values[i%len(values)])
		})
		if err != nil {
			return err
		}
		get, err := t.callLoop(batchCallers, 1, 4*s.Time, func(ctx context.Context, i int) error {
			found, err := t.getMany(ctx, keys[i%len(keys)])
			if err == nil && found != batchKeys {
				err = fmt.Errorf("found %d keys, want %d", found, batchKeys)
			}
			return err
		})
		f["set"] = set.perSecond * batchKeys / 1000
		f["setCPU"] = set.serverCPU / batchKeys
		f["get"] = get.perSecond * batchKeys / 1000
		f["getKB"] = get.allocated / 1000
		return err
	})
}

func measureReplicated(contender string, s Settings) (Figures, error) {
	d := newData(batchValue)
	value := d.value()
	f := Figures{}
	return f, withBatchTarget(contender, writeMembers, s, func(t *batchTarget) error {
		set := func(ctx context.Context, i int) error { return t.set(ctx, d.Keys[i%len(d.Keys)], value) }
		busy, err := t.callLoop(writeCallers, 1, 4*s.Time, set)
		if err != nil {
			return err
		}
		lone, err := t.callLoop(1, 1, s.Time, set)
		if err != nil {
			return err
		}
		f["set"] = busy.perSecond / 1000
		f["setCPU"] = busy.serverCPU + busy.clientCPU
		f["lone"] = 1e6 / lone.perSecond
		wait := contender == redisReplicated
		f["SET16"], err = driveFront(
			t.redisAddr, frontConns, frontPipeline, redisSet, len("+OK\r\n"), '+', wait, 4*s.Time)
		return err
	})
}
