package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/golang/groupcache"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// A ClusterType is a distributed cache that can be run as a three-process
// cluster. The measuring process is one of the members.
type ClusterType struct {
	Name string
	// Join starts a cluster member in this process. The member listens on the
	// address self, and the all argument lists the addresses of every member.
	Join func(self string, all []string, load loader) (Getter, error)
	// WaitMembers blocks until the member g sees a cluster of the given size.
	// The member must have been returned by Join.
	WaitMembers func(ctx context.Context, g Getter, members int) error
}

type loader func(ctx context.Context, key string) ([]byte, error)

// linearizableType names the only ClusterType that has no loader.
const linearizableType = "peercache linearizable"

func clusterTypes() []ClusterType {
	return []ClusterType{
		{"peercache", joinPeercache(peercache.Available), waitPeercacheMembers},
		{linearizableType, joinPeercache(peercache.Linearizable), waitPeercacheMembers},
		{"groupcache", joinGroup, func(context.Context, Getter, int) error { return nil }},
	}
}

func clusterTypeByName(name string) (ClusterType, error) {
	for _, t := range clusterTypes() {
		if t.Name == name {
			return t, nil
		}
	}
	return ClusterType{}, fmt.Errorf("unknown contender %q", name)
}

func joinPeercache(c peercache.Consistency) func(self string, all []string, load loader) (Getter, error) {
	return func(self string, all []string, load loader) (Getter, error) {
		config := peercache.Config{Listen: self, Join: all, Secret: peerSecret}
		if c == peercache.Linearizable {
			config.Consensus = consensus.New(consensus.Options{})
			load = nil // See warm.
		}
		node, err := peercache.Start(context.Background(), config)
		if err != nil {
			return nil, err
		}
		cache, err := peercache.New(node, "bench", peercache.Options[[]byte]{Load: load, Consistency: c})
		if err != nil {
			return nil, errors.Join(err, node.Close())
		}
		return &peercacheGetter{node, cache}, nil
	}
}

func waitPeercacheMembers(ctx context.Context, g Getter, members int) error {
	node := g.(*peercacheGetter).node
	for len(activeMembers(node)) < members || node.WaitReady(ctx) != nil {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		time.Sleep(10 * time.Millisecond)
	}
	return nil
}

// groupBytes is the default cache size of a groupcache member.
const groupBytes = 256 << 20

// joinGroup starts a groupcache member with the default configuration.
func joinGroup(self string, all []string, load loader) (Getter, error) {
	return joinSizedGroup(self, all, groupBytes, load)
}

// joinSizedGroup starts a groupcache member that caches up to maxBytes.
func joinSizedGroup(self string, all []string, maxBytes int64, load loader) (Getter, error) {
	ln, err := net.Listen("tcp", self)
	if err != nil {
		return nil, err
	}
	pool := groupcache.NewHTTPPoolOpts("http://"+self, nil)
	urls := make([]string, len(all))
	for i, addr := range all {
		urls[i] = "http://" + addr
	}
	pool.Set(urls...)
	getter := groupcache.GetterFunc(func(ctx context.Context, key string, dest groupcache.Sink) error {
		v, err := load(ctx, key)
		if err != nil {
			return err
		}
		return dest.SetBytes(v)
	})
	g := groupcache.NewGroup("bench", maxBytes, getter)
	go func() { _ = http.Serve(ln, pool) }()
	return &groupGetter{g}, nil
}

// An origin is the HTTP server that members load values from. It runs in the
// measuring process and counts the loads.
type origin struct {
	addr  string
	delay time.Duration
	ln    net.Listener
	loads atomic.Int64
}

func startOrigin(delay time.Duration) (*origin, error) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	o := &origin{addr: ln.Addr().String(), delay: delay, ln: ln}
	value := newData(128).value()
	go func() {
		_ = http.Serve(ln, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			o.loads.Add(1)
			time.Sleep(o.delay)
			_, _ = w.Write(value)
		}))
	}()
	return o, nil
}

// loaderFrom returns a loader that fetches values from the origin at addr.
func loaderFrom(addr string) loader {
	client := &http.Client{Transport: pooledTransport()}
	return func(ctx context.Context, key string) ([]byte, error) {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+"/"+key, nil)
		if err != nil {
			return nil, err
		}
		resp, err := client.Do(req)
		if err != nil {
			return nil, err
		}
		defer resp.Body.Close()
		return io.ReadAll(resp.Body)
	}
}

// A cluster is a running three-member cluster, made up of this process and two
// child processes.
type cluster struct {
	origin  *origin
	local   Getter
	servers []*server
}

// startCluster starts an origin and three members of type t, and waits until
// the members have discovered each other.
func startCluster(section string, t ClusterType, delay time.Duration) (s *cluster, err error) {
	s = new(cluster)
	defer func() {
		if err != nil {
			err = errors.Join(err, s.stop())
		}
	}()
	if s.origin, err = startOrigin(delay); err != nil {
		return s, err
	}
	addrs, release, err := loopback.Reserve(3)
	if err != nil {
		return s, err
	}
	defer release() // The members are listening when this function returns.
	for _, self := range addrs[1:] {
		srv, err := startServer(section, t.Name, nil, slices.Concat([]string{s.origin.addr, self}, addrs)...)
		if err != nil {
			return s, err
		}
		s.servers = append(s.servers, srv)
	}
	if s.local, err = t.Join(addrs[0], addrs, loaderFrom(s.origin.addr)); err != nil {
		return s, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	if err := t.WaitMembers(ctx, s.local, 3); err != nil {
		return s, err
	}
	time.Sleep(time.Second) // wait for the child processes to see all members
	return s, nil
}

// serveMember runs a cluster member in a child process. It reads keys from
// standard input and requests each key from many goroutines at once. After each
// key, it prints the elapsed microseconds and the number of failed Gets.
func serveMember(contender string, args []string) error {
	t, err := clusterTypeByName(contender)
	if err != nil {
		return err
	}
	g, err := t.Join(args[1], args[2:], loaderFrom(args[0]))
	if err != nil {
		return err
	}
	defer g.Close()
	fmt.Println(os.Getpid())
	for in := bufio.NewScanner(os.Stdin); in.Scan(); {
		took, failed := getConcurrently(g, in.Text(), stampedeCallers)
		fmt.Println(took.Microseconds(), failed)
	}
	return nil
}

// getConcurrently requests key from many goroutines at once. It returns the
// elapsed time and the number of failed Gets.
func getConcurrently(g Getter, key string, callers int) (took time.Duration, failed int64) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	var bad atomic.Int64
	var wg sync.WaitGroup
	start := time.Now()
	for range callers {
		wg.Go(func() {
			if _, err := g.Get(ctx, key); err != nil {
				bad.Add(1)
			}
		})
	}
	wg.Wait()
	return time.Since(start), bad.Load()
}

func (s *cluster) stop() (err error) {
	if s.local != nil {
		s.local.Close()
	}
	for _, srv := range s.servers {
		err = errors.Join(err, srv.stop())
	}
	if s.origin != nil {
		err = errors.Join(err, s.origin.ln.Close())
	}
	return err
}

// parseStampedeReply parses the elapsed time and failure count printed by
// serveMember.
func parseStampedeReply(line string) (took time.Duration, failed int64, err error) {
	micros, bad, _ := strings.Cut(line, " ")
	us, err1 := strconv.ParseInt(micros, 10, 64)
	failed, err2 := strconv.ParseInt(bad, 10, 64)
	return time.Duration(us) * time.Microsecond, failed, errors.Join(err1, err2)
}
