package peercachetest_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// testUsers tests code that uses a cache. In your own package, name it
// TestUsers so that go test runs it.
func testUsers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		cluster := peercachetest.NewCluster(t, 3, func(i int, c *peercache.Config) {
			c.ReplicationFactor = 2 // apply your program's settings here
		})

		loads := 0
		var users []*peercache.Cache[string]
		for _, node := range cluster.Nodes {
			cache, err := peercache.New(node, "users", peercache.Options[string]{
				Load: func(_ context.Context, id string) (string, error) {
					loads++
					return "user " + id, nil
				},
			})
			if err != nil {
				t.Fatal(err)
			}
			users = append(users, cache)
		}
		get := func(i int) {
			t.Helper()
			if v, err := users[i].Get(ctx, "42"); err != nil || v != "user 42" {
				t.Errorf("node %d: %q, %v", i, v, err)
			}
		}
		get(0)
		get(1)
		time.Sleep(100 * time.Millisecond) // wait for replication, in virtual time

		// Simulate kill -9 of one node.
		cluster.Kill(2)
		// Slow down the link between the other two nodes.
		cluster.Network.Delay(cluster.Host(0), cluster.Host(1), 5*time.Millisecond)
		get(0)
		cluster.WaitAgree() // takes seconds, but only in virtual time

		if loads != 1 {
			t.Errorf("got %d loads, want 1", loads)
		}
	})
}

// NewCluster must be called from a test, such as testUsers.
func ExampleNewCluster() {
	_ = testUsers
}
