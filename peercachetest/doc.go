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
// When using the race detector, run these tests with -cpu 1. In Go 1.26 and
// earlier, the timers of a bubble share one race detector context, which
// goroutines on different processors can corrupt. The process may then crash
// with a SIGSEGV inside the detector after several minutes. The detector finds
// the same races with one processor.
package peercachetest
