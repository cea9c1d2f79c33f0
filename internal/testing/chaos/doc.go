// Package chaos tests a cluster of real processes under faults. It runs peers
// as child processes that read and write continuously, while the parent kills,
// pauses, restarts and adds peers and counts the failures that an application
// would see. It is used by examples/tour.
//
// The counters live in a memory-mapped file shared by all the processes, so
// they survive SIGKILL. The file also records the last acknowledged write of
// each key, which lets a reader in any process detect stale reads and lost
// writes.
//
// A soak run looks for leaks, and for data loss under pressure. It keeps two copies
// and adds the workload of a typical service, with batch calls, cache misses,
// sessions and counters. It keeps replacing three of the five peers, by shutdown or
// SIGKILL. In turn, it stops each peer with SIGSTOP and starves it of CPU time, and
// it starts an additional peer during half of these stalls. It records the memory,
// goroutines and sockets of each process.
//
// Every run keeps the evidence for a wrong read in log files: the key's writes and
// queries, the views and messages of all peers, and the key's state on its owners.
package chaos
