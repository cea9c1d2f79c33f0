package peercache_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/snapshot"
)

// This example starts two nodes on one machine. In production, each process
// would set a shared Secret, Listen to ":7600" and Join to the addresses of a few
// peers, or to a DNS name that resolves to all of them.
func ExampleStart() {
	ctx := context.Background()
	anna, err := peercache.Start(ctx, peercache.Config{Name: "anna", Listen: "127.0.0.1:0"})
	if err != nil {
		log.Panic(err)
	}
	defer anna.Shutdown(ctx)
	bert, err := peercache.Start(
		ctx,
		peercache.Config{Name: "bert", Listen: "127.0.0.1:0", Join: []string{anna.Addr()}},
	)
	if err != nil {
		log.Panic(err)
	}
	defer bert.Shutdown(ctx)

	if err := bert.WaitReady(ctx); err != nil { // wait until bert has copied its shards
		log.Panic(err)
	}
	for _, m := range bert.Members() {
		fmt.Println(m.Name, m.State)
	}
	fmt.Println("owners of a key:", len(bert.Owners("users", "42")))
	// Unordered output:
	// anna active
	// bert active
	// owners of a key: 2
}

// When many callers on several nodes request the same key at the same time, the
// loader runs once.
func ExampleNew() {
	ctx := context.Background()
	anna, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0"})
	if err != nil {
		log.Panic(err)
	}
	defer anna.Close()
	bert, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0", Join: []string{anna.Addr()}})
	if err != nil {
		log.Panic(err)
	}
	defer bert.Close()

	type User struct{ Name string }
	var loads atomic.Int64
	options := peercache.Options[User]{
		Load: func(ctx context.Context, id string) (User, error) {
			loads.Add(1)
			time.Sleep(10 * time.Millisecond) // simulate a slow database
			return User{Name: "user " + id}, nil
		},
		TTL: 5 * time.Minute,
	}
	var callers sync.WaitGroup
	for _, node := range []*peercache.Node{anna, bert} {
		if err := node.WaitMembers(ctx, 2); err != nil {
			log.Panic(err)
		}
		users, err := peercache.New(node, "users", options)
		if err != nil {
			log.Panic(err)
		}
		for range 100 {
			callers.Go(func() {
				if _, err := users.Get(ctx, "42"); err != nil {
					fmt.Println(err)
				}
			})
		}
	}
	callers.Wait()
	fmt.Println("200 callers, loads:", loads.Load())
	// Output: 200 callers, loads: 1
}

// A client node, such as a command-line tool, reads and writes the cache
// without storing any of its data.
func ExampleConfig_client() {
	ctx := context.Background()
	server, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0"})
	if err != nil {
		log.Panic(err)
	}
	defer server.Close()
	users, err := peercache.New(server, "users", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(users.Set(ctx, "42", "Ada"))

	tool, err := peercache.Start(ctx, peercache.Config{Client: true, Join: []string{server.Addr()}})
	if err != nil {
		log.Panic(err)
	}
	defer tool.Close()
	same, err := peercache.New(tool, "users", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(same.Get(ctx, "42"))
	// Output:
	// <nil>
	// Ada <nil>
}

// Events notifies a program of membership changes, for example for logs and
// alerts.
func ExampleConfig_events() {
	ctx := context.Background()
	joined := make(chan string, 2)
	anna, err := peercache.Start(ctx, peercache.Config{
		Name:   "anna",
		Listen: "127.0.0.1:0",
		Events: &peercache.Events{MemberJoined: func(m peercache.Member) { joined <- m.Name }},
	})
	if err != nil {
		log.Panic(err)
	}
	defer anna.Close()
	bert, err := peercache.Start(
		ctx,
		peercache.Config{Name: "bert", Listen: "127.0.0.1:0", Join: []string{anna.Addr()}},
	)
	if err != nil {
		log.Panic(err)
	}
	defer bert.Close()
	fmt.Println(<-joined, "and", <-joined)
	// Output: anna and bert
}

// A node can share the port of the program's own HTTP server.
func ExampleNode_ServeHTTP() {
	ctx := context.Background()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Panic(err)
	}
	// Advertise is the address at which peers reach the HTTP server.
	node, err := peercache.Start(ctx, peercache.Config{
		Advertise: listener.Addr().String(),
		Secret:    rand.Text(), // in a cluster, give every node the same secret
	})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()

	mux := http.NewServeMux()
	mux.Handle("/_peercache/", node) // the default Config.Path
	mux.HandleFunc("/hello", func(w http.ResponseWriter, r *http.Request) { io.WriteString(w, "hello") })
	server := &http.Server{Handler: mux}
	go server.Serve(listener)
	defer server.Close()

	// ready once the node has reached itself through the server
	fmt.Println(node.WaitReady(ctx))
	response, err := http.Get("http://" + node.Addr() + "/hello")
	if err != nil {
		log.Panic(err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	fmt.Println(string(body), err)
	// Output:
	// <nil>
	// hello <nil>
}

// Shutdown hands the node's data off to the remaining members, so no key has to
// be loaded again.
func ExampleNode_Shutdown() {
	ctx := context.Background()
	anna, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0", ReplicationFactor: 1})
	if err != nil {
		log.Panic(err)
	}
	names, err := peercache.New(anna, "names", peercache.Options[int]{})
	if err != nil {
		log.Panic(err)
	}
	for i := range 100 {
		if err := names.Set(ctx, fmt.Sprint(i), i); err != nil {
			log.Panic(err)
		}
	}
	bert, err := peercache.Start(
		ctx,
		peercache.Config{Listen: "127.0.0.1:0", ReplicationFactor: 1, Join: []string{anna.Addr()}},
	)
	if err != nil {
		log.Panic(err)
	}
	defer bert.Close()

	// Use a timeout that is shorter than the process's termination grace
	// period.
	soon, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	fmt.Println(anna.Shutdown(soon))
	same, err := peercache.New(bert, "names", peercache.Options[int]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(same.Len(ctx))
	// Output:
	// <nil>
	// 100 <nil>
}

// A snapshot saves the caches so that another cluster can restore them. Package
// snapshot can verify a snapshot without a cluster.
func ExampleNode_Snapshot() {
	ctx := context.Background()
	before, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	users, err := peercache.New(before, "users", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(users.SetMany(ctx, map[string]string{"42": "Ada", "43": "Alan"}))
	var file bytes.Buffer // or an *os.File
	saved, err := before.Snapshot(ctx, &file, snapshot.Options{})
	fmt.Println("saved:", saved.Entries, err)
	before.Close()

	after, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer after.Close()
	restored, err := after.Restore(ctx, &file, snapshot.RestoreOptions{})
	fmt.Println("restored:", restored.Entries, err)
	same, err := peercache.New(after, "users", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(same.Get(ctx, "42"))
	// Output:
	// <nil>
	// saved: 2 <nil>
	// restored: 2 <nil>
	// Ada <nil>
}

// Start reports all problems of an invalid Config in one error.
func ExampleConfigError() {
	_, err := peercache.Start(context.Background(), peercache.Config{ReplicationFactor: -1, MaxBytes: -1})
	if invalid, ok := errors.AsType[*peercache.ConfigError](err); ok {
		for _, problem := range invalid.Problems {
			fmt.Println(problem)
		}
	}
	// Output:
	// ReplicationFactor: -1 is not between 1 and 16
	// MaxBytes: -1 is less than 65536
}
