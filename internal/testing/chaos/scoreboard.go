//go:build unix

package chaos

import (
	"fmt"
	"math/bits"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

const (
	maxPeers       = 8
	loadedKeys     = 2000 // number of keys in the cache with a loader
	writeKeys      = 400  // number of written keys; each has a single writer
	rowKeys        = 400  // number of rows in a soak run; their indexes follow the written keys
	sessionKeys    = 4000 // number of sessions in a soak run; their indexes follow the rows
	counterKeys    = 1000 // number of counters in a soak run
	latencyBuckets = 32   // bucket n counts reads that took under 2^n microseconds
)

// A scoreboard holds the counters shared by the parent and all peers. It lives
// in a file that every process maps into memory, so all fields must be atomic.
type scoreboard struct {
	peers [maxPeers]peerStats
	loads [loadedKeys]atomic.Uint64 // number of loader calls, per key
	// sequence number of the last attempted write, per key
	attempted [writeKeys + rowKeys + sessionKeys]atomic.Uint64
	// sequence number of the last acknowledged write, per key
	acked    [writeKeys + rowKeys + sessionKeys]atomic.Uint64
	counters [counterKeys]counterStats

	idle   atomic.Bool // whether the peers should suspend their reads and writes
	aging  atomic.Bool // whether a new peer should call fillTables before it reports ready
	ending atomic.Bool // whether a peer should call readAll before it leaves

	starvedUntil atomic.Int64             // end of the latest CPU spike, in Unix nanoseconds
	stoppedUntil atomic.Int64             // end of the latest stop of a soak run, in Unix nanoseconds
	killedAt     atomic.Int64             // time of the last SIGKILL, in Unix nanoseconds
	peak         [resources]atomic.Uint64 // highest usage of any peer

	events [events]atomic.Uint64 // number of occurrences of each event
}

// peerStats is one peer's section of the scoreboard.
type peerStats struct {
	// These fields are written by the parent.
	stops     atomic.Uint64 // number of SIGSTOPs and SIGCONTs sent; odd while paused
	resumedAt atomic.Int64  // time of the last SIGCONT, in Unix nanoseconds

	// These fields are written by the peer.
	incarnation, digest, members, ready atomic.Uint64
	// roleLeader, roleVoter, or 0 for a non-voter
	role                   atomic.Uint64
	gets, sets             atomic.Uint64
	failedGets, failedSets atomic.Uint64
	stale, lost, wrong     atomic.Uint64
	slowestGet, slowestSet atomic.Uint64 // maximum latencies in microseconds
	failedAfterResume      atomic.Uint64 // failures within resumeGrace of a SIGCONT
	latency                [latencyBuckets]atomic.Uint64

	// These fields are written by the peer in a soak run.
	calls, failedCalls atomic.Uint64
	usage              [resources]atomic.Uint64
	syncedShards       atomic.Uint64 // see the function syncedShards
	delay              atomic.Uint64 // longest scheduling delay in nanoseconds; reset by the parent

	// spiking is set by the parent to start a CPU spike, and cleared by the peer
	// when it has recovered.
	spiking atomic.Bool
}

// openScoreboard maps the scoreboard file in dir into memory, creating and sizing
// the file if necessary.
func openScoreboard(dir string) (*scoreboard, error) {
	path := filepath.Join(dir, "board")
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	size := int(unsafe.Sizeof(scoreboard{}))
	if err := f.Truncate(int64(size)); err != nil {
		return nil, err
	}
	b, err := syscall.Mmap(int(f.Fd()), 0, size, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_SHARED)
	if err != nil {
		return nil, fmt.Errorf("map %s: %w", path, err)
	}
	return (*scoreboard)(unsafe.Pointer(unsafe.SliceData(b))), nil
}

// recordGet counts a read and records its latency.
func (p *peerStats) recordGet(elapsed time.Duration) {
	p.gets.Add(1)
	micros := uint64(elapsed.Microseconds())
	storeMax(&p.slowestGet, micros)
	p.latency[min(bits.Len64(micros), latencyBuckets-1)].Add(1)
}

// recordSet counts a write and records its latency.
func (p *peerStats) recordSet(elapsed time.Duration) {
	p.sets.Add(1)
	storeMax(&p.slowestSet, uint64(elapsed.Microseconds()))
}

// recentlyResumed reports whether the peer received SIGCONT less than
// resumeGrace ago.
func (p *peerStats) recentlyResumed() bool {
	return time.Since(time.Unix(0, p.resumedAt.Load())) < resumeGrace
}

// storeMax atomically sets a to v if v is greater than the current value.
func storeMax(a *atomic.Uint64, v uint64) {
	for {
		old := a.Load()
		if v <= old || a.CompareAndSwap(old, v) {
			return
		}
	}
}

// After a stall, the stalled peer rejoins, and the peers copy shards while they share the
// machine's cores. A Get can then take half of its timeout, and sends a direct query, as
// documented. These constants bound that exception.
const (
	recoveryTime       = 15 * time.Second
	maxRecoveryQueries = 5 // per run
)

// recordLoad records a call of the loader for the loaded key i. It returns how often the key
// has been loaded, or 0 if a stall explains the call. isDirect reports whether the call is
// a direct query, and is called at most once.
func (b *scoreboard) recordLoad(i int, isDirect func() bool) (times uint64) {
	directAfterStall := b.hadStallWithin(recoveryTime) && isDirect()
	switch {
	case b.hadStallWithin(getTimeout): // A call that waits for a stalled peer queries the source.
		b.count(stallQueries)
		return 0
	case directAfterStall && b.events[recoveryQueries].Add(1) <= maxRecoveryQueries:
		return 0
	}
	return b.loads[i].Add(1)
}

// reloads returns the total number of loads beyond the first load of each key.
func (b *scoreboard) reloads() (count uint64) {
	for i := range b.loads {
		if n := b.loads[i].Load(); n > 1 {
			count += n - 1
		}
	}
	return count
}

// isDelete reports whether the write with the given sequence number is a Delete
// rather than a Set.
func isDelete(seq uint64) bool { return seq%5 == 0 }

// mayBeAbsent reports whether a read may legally find no value for a key, given
// the sequence numbers of the key's last acknowledged and last attempted
// writes.
func mayBeAbsent(acked, attempted uint64) bool {
	if acked == 0 {
		return true
	}
	for n := acked; n <= attempted; n++ {
		if isDelete(n) {
			return true
		}
	}
	return false
}
