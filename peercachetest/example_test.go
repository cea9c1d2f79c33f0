package peercachetest_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// A test of a program that uses a cache. In yours it is called TestUsers, and go test runs it.
func testUsers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		cluster := peercachetest.NewCluster(t, 3, func(i int, c *peercache.Config) {
			c.ReplicationFactor = 2 // what a program would change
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
		time.Sleep(100 * time.Millisecond) // of virtual time: the replicas have their copies

		cluster.Kill(2)                                                             // as kill -9 would
		cluster.Network.Delay(cluster.Host(0), cluster.Host(1), 5*time.Millisecond) // a slow link
		get(0)
		cluster.WaitAgree() // seconds of virtual time, none of real time

		if loads != 1 {
			t.Errorf("%d loads, not 1", loads)
		}
	})
}

// A cluster belongs to a test.
func ExampleNewCluster() {
	_ = testUsers
}
