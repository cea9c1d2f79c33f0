package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
)

const (
	frontConns    = 64
	frontFewConns = 4 // number of connections that send INCR
	frontKeys     = 10_000
	frontValue    = 128             // value size in bytes
	frontSettle   = 6 * time.Second // time until previous owners no longer receive writes
	frontPipeline = 16              // requests per pipelined batch
)

// Contender names for the front section.
const (
	frontLocal     = "peercache, local keys"
	frontRemote    = "peercache, remote keys"
	frontProxy     = "peercache, proxy"
	frontCluster   = "peercache, 3 members"
	frontMemcached = "memcached"
	frontRedis     = "redis"
)

// frontSection compares the server in package front with memcached and Redis,
// using the memcached and Redis wire protocols.
func frontSection() *Section {
	return &Section{
		Name:  "front",
		Title: "memcached and Redis protocols",
		Text: fmt.Sprintf("Thousands of requests per second over %d connections, with %d-byte values and "+
			"pipelines of %d. With \"remote keys\", another member stores the keys. A \"proxy\" is a "+
			"client node. Only the cluster of 3 members stores two copies. The increments use %d "+
			"connections, and their CPU time excludes the client.",
			frontConns, frontValue, frontPipeline, frontFewConns),
		Contenders: []string{frontLocal, frontRemote, frontProxy, frontCluster, frontMemcached, frontRedis},
		Columns: []Column{
			{Figure: "get", Heading: "memcached get", Digits: 0, HigherIsBetter: true},
			{Figure: "GET", Heading: "Redis GET", Digits: 0, HigherIsBetter: true},
			{Figure: "GET16", Heading: "Redis GET, pipelined", Digits: 0, HigherIsBetter: true},
			{Figure: "set", Heading: "memcached set", Digits: 0, HigherIsBetter: true},
			{Figure: "SET", Heading: "Redis SET", Digits: 0, HigherIsBetter: true},
			{Figure: "INCR16", Heading: "Redis INCR, pipelined", Digits: 0, HigherIsBetter: true},
			{Figure: "INCR16 cpu", Heading: "INCR per CPU second", Digits: 1, HigherIsBetter: true},
		},
		Measure: measureFront,
		Serve:   serveFront,
	}
}

func serveFront(contender string, join []string) error {
	ready := func(addr string, pid int) { fmt.Println(addr, pid) }
	switch contender {
	case frontMemcached:
		return externalBackends()[2].Serve(Data{}, ready)
	case frontRedis:
		return externalBackends()[0].Serve(Data{}, ready)
	}
	config := peercache.Config{Listen: "127.0.0.1:0", ReplicationFactor: 1, Weight: 99}
	switch {
	case contender == frontCluster:
		config = peercache.Config{Listen: "127.0.0.1:0", Join: join}
	case len(join) > 0 && contender == frontProxy:
		config = peercache.Config{Client: true, Join: join}
	case len(join) > 0:
		config.Join = join
		config.Weight = 1
	}
	return runFront(config, func(nodeAddr string, frontAddr net.Addr) { fmt.Println(frontAddr, nodeAddr) })
}

// runFront runs a node with a front server until standard input is closed. It
// calls ready once both accept connections.
func runFront(config peercache.Config, ready func(nodeAddr string, frontAddr net.Addr)) error {
	node, err := peercache.Start(context.Background(), config)
	if err != nil {
		return err
	}
	defer node.Close()
	cache, err := peercache.New(node, "shared", peercache.Options[front.Item]{Codec: front.Codec{}})
	if err != nil {
		return err
	}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	server := &front.Server{Cache: cache}
	defer server.Close()
	go server.Serve(ln)
	ready(node.Addr(), ln.Addr())
	waitForEOF()
	return nil
}

func frontKey(i int) string { return fmt.Sprintf("user:%011d", i%frontKeys) }

// redisSet returns the SET command for the ith key.
func redisSet(i int) string {
	return fmt.Sprintf("*3\r\n$3\r\nSET\r\n$16\r\n%s\r\n$%d\r\n%s\r\n",
		frontKey(i), frontValue, strings.Repeat("v", frontValue))
}

func measureFront(contender string, s Settings) (f Figures, err error) {
	for name, program := range map[string]string{frontMemcached: "memcached", frontRedis: "redis-server"} {
		if _, err := exec.LookPath(program); contender == name && err != nil {
			return nil, err
		}
	}
	srv, err := startServer("front", contender, nil)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, srv.stop()) }()
	addr, members, _ := strings.Cut(srv.readyLine, " ")
	pids := []int{srv.cmd.Process.Pid}
	if pid, err := strconv.Atoi(members); err == nil { // An external server is a further process.
		pids = append(pids, pid)
	}
	for range map[string]int{frontRemote: 1, frontProxy: 1, frontCluster: 2}[contender] {
		other, startErr := startServer("front", contender, nil, members)
		if startErr != nil {
			return nil, startErr
		}
		defer func() { err = errors.Join(err, other.stop()) }()
		addr, _, _ = strings.Cut(other.readyLine, " ")
		pids = append(pids, other.cmd.Process.Pid)
	}
	if contender == frontCluster && !s.Quick {
		time.Sleep(frontSettle)
	}
	value := strings.Repeat("v", frontValue)
	memcached := func(i int) string { return "get " + frontKey(i) + "\r\n" }
	redis := func(i int) string { return fmt.Sprintf("*2\r\n$3\r\nGET\r\n$16\r\n%s\r\n", frontKey(i)) }
	memcachedSet := func(i int) string {
		return fmt.Sprintf("set %s 0 0 %d\r\n%s\r\n", frontKey(i), frontValue, value)
	}
	f = Figures{}
	conns := frontConns
	measure := func(name string, depth int, request func(int) string, reply string) {
		if err == nil {
			f[name], err = driveFront(addr, conns, depth, request, len(reply), reply[0], false, s.Time)
		}
	}
	if contender != frontRedis {
		// The set benchmark runs first because it also populates the keys.
		measure("set", 1, memcachedSet, "STORED\r\n")
		measure("get", 1, memcached, fmt.Sprintf("VALUE %s 0 %d\r\n%s\r\nEND\r\n", frontKey(0), frontValue, value))
	}
	if contender != frontMemcached {
		measure("SET", 1, redisSet, "+OK\r\n")
		measure("GET", 1, redis, fmt.Sprintf("$%d\r\n%s\r\n", frontValue, value))
		measure("GET16", frontPipeline, redis, fmt.Sprintf("$%d\r\n%s\r\n", frontValue, value))

		const count = "1000000000" // The replies keep their length.
		reset := func(i int) string { return "SET " + frontKey(i) + " " + count + "\r\n" }
		incr := func(i int) string { return "INCR " + frontKey(i) + "\r\n" }
		measure("reset", frontPipeline, reset, "+OK\r\n")
		conns = frontFewConns
		start := time.Now()
		before, hasCPU := cpuTime(pids...)
		measure("INCR16", frontPipeline, incr, ":"+count+"\r\n")
		if after, _ := cpuTime(pids...); hasCPU && after > before {
			f["INCR16 cpu"] = f["INCR16"] * float64(time.Since(start)) / float64(after-before)
		}
	}
	return f, err
}

// driveFront sends requests to addr over conns connections and returns the
// throughput in thousands of requests per second. Together, the connections
// request every key at least once. The size and first arguments are the
// expected length and first byte of each reply. If wait is true, each pipeline ends
// with a WAIT for one Redis replica.
func driveFront(
	addr string, conns, depth int, request func(int) string, size int, first byte, wait bool, length time.Duration,
) (float64, error) {
	requests := make([][]byte, frontKeys/depth)
	for i := range requests {
		var b bytes.Buffer
		for k := range depth {
			b.WriteString(request(i*depth + k))
		}
		if wait {
			fmt.Fprintf(&b, "WAIT 1 %d\r\n", waitMillis)
		}
		requests[i] = b.Bytes()
	}
	var answered atomic.Int64
	var failed atomic.Pointer[error]
	var wg sync.WaitGroup
	start := time.Now()
	for c := range conns {
		conn, err := net.Dial("tcp", addr)
		if err != nil {
			return 0, err
		}
		defer conn.Close()
		wg.Go(func() {
			in := bufio.NewReader(conn)
			for i := 0; i < len(requests)/conns+1 || time.Since(start) < length; i++ {
				if _, err := conn.Write(requests[(c*len(requests)/conns+i)%len(requests)]); err != nil {
					failed.Store(&err)
					return
				}
				for range depth {
					b, err := in.Peek(1)
					if err == nil && b[0] != first {
						line, _ := in.ReadString('\n')
						err = fmt.Errorf("unexpected reply %q", line)
					}
					if err == nil {
						_, err = in.Discard(size)
					}
					if err != nil {
						failed.Store(&err)
						return
					}
				}
				if wait {
					if line, _ := in.ReadString('\n'); line != ":1\r\n" {
						failed.Store(&errNotReplicated)
						return
					}
				}
				answered.Add(int64(depth))
			}
		})
	}
	wg.Wait()
	if err := failed.Load(); err != nil {
		return 0, *err
	}
	return float64(answered.Load()) / time.Since(start).Seconds() / 1000, nil
}
