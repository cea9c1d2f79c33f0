// Package peercachetest runs peercache clusters inside a test. The nodes run
// the real HTTP, framing and gossip code on an in-memory network, in the
// virtual time of [testing/synctest], so tests open no ports and never wait in
// real time.
//
//	func TestUsers(t *testing.T) {
//		synctest.Test(t, func(t *testing.T) {
//			cluster := peercachetest.NewCluster(t, 3)
//			...
//			cluster.Kill(0)
//			cluster.WaitAgree()
//			...
//		})
//	}
//
// A [Cluster] starts, kills, pauses and shuts down nodes. Its Wait methods
// block until the nodes agree on the membership or a condition holds, so tests
// do not need to sleep.
//
// A [Network] injects faults. It can cut links in one or both directions, delay
// or stall traffic, reset connections, and pause hosts together with their
// clocks.
//
// The nodes ignore GOMEMLIMIT and the memory limit of the host's cgroup, so the
// default of [peercache.Config].MaxBytes is always 256 MiB.
//
// # Virtual time
//
// The heartbeats and other timers of a cluster run throughout a sleep, so virtual
// hours are slow. To test a long TTL, start a standalone node with the zero
// [peercache.Config] instead. An idle standalone node stops its periodic tasks.
//
// A goroutine that waits on a real socket stops virtual time. Serve HTTP handlers
// with [net/http/httptest.NewTestServer], whose network is in memory.
//
// # Repeatable placement
//
// A Cluster derives the placement of keys from a seed, so a test that starts and
// stops the same nodes finds the same owners in every run. A restarted node gets
// different keys, as it does in production, unless its SnapshotDir holds a
// snapshot. The seed is 1 by default. To check that tests do not depend on one
// placement, set the environment variable PEERCACHE_TEST_SEED to another
// non-negative integer:
//
//	PEERCACHE_TEST_SEED=$RANDOM go test ./...
//
// A failed test logs its seed and the command that repeats the placement. The seed
// does not control goroutine scheduling or random choices such as gossip targets,
// so a failure that depends on them may need several runs (-count). The placement
// for a seed may change between releases; use [peercache.Node.Owners] to find a
// key's owners.
package peercachetest
