// Quickstart runs a cluster of three peers on the loopback interface. They share
// one process here; a real service calls startPeer once in each of its processes.
package main

import (
	"context"
	"fmt"
	"log"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
)

var queries atomic.Int64

// loadUser stands in for a database query.
func loadUser(_ context.Context, id string) (string, error) {
	return fmt.Sprintf("user %s from query %d", id, queries.Add(1)), nil
}

type peer struct {
	node  *peercache.Node
	users *peercache.Cache[string]
}

// startPeer starts a node that joins the peers at the given addresses.
func startPeer(ctx context.Context, name string, join ...string) peer {
	node, err := peercache.Start(ctx, peercache.Config{
		Name:   name,
		Listen: "127.0.0.1:0", // in production, use ":7600" and set Secret
		Join:   join,
	})
	check(err)
	users, err := peercache.New(node, "users", peercache.Options[string]{TTL: 5 * time.Minute})
	check(err)
	return peer{node, users}
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	anna := startPeer(ctx, "anna")
	bert := startPeer(ctx, "bert", anna.node.Addr())
	cora := startPeer(ctx, "cora", anna.node.Addr())
	peers := []peer{anna, bert, cora}
	for _, p := range peers {
		defer p.node.Close() // a real service calls Shutdown, as shown below
		check(p.node.WaitMembers(ctx, 3))
	}

	fmt.Println("Three peers read a key, which is loaded once:")
	read(ctx, anna, bert, cora)

	fmt.Println("After a Delete on anna, no peer returns the old value:")
	check(anna.users.Delete(ctx, "42"))
	read(ctx, cora, bert, anna)

	primary := anna.node.Owners("users", "42")[0].Name
	i := slices.IndexFunc(peers, func(p peer) bool { return p.node.Self().Name == primary })
	fmt.Printf("After %s, the key's primary, stops, the value is still cached:\n", primary)
	check(peers[i].node.Shutdown(ctx)) // hands its data off to the other peers
	read(ctx, slices.Delete(peers, i, i+1)...)

	if n := queries.Load(); n != 2 {
		log.Panicf("the database got %d queries, want 2", n)
	}
}

// read prints the value that each peer returns for the same key.
func read(ctx context.Context, peers ...peer) {
	for _, p := range peers {
		user, err := p.users.GetOrLoad(ctx, "42", func(ctx context.Context) (string, error) {
			return loadUser(ctx, "42")
		})
		check(err)
		fmt.Printf("  %s: %s\n", p.node.Self().Name, user)
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err) // log.Fatal would skip the deferred calls
	}
}
