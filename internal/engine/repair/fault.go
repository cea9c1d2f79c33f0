package repair

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/local"
)

const (
	badTime    = time.Minute      // how long a shard that is too large for a request or reply is not asked for again
	brokenTime = 10 * time.Second // how long one is not that the source cannot give, or gives in a way that cannot be read
	maxLeftOut = 1 << 10          // of which it is known that they were logged
)

// A badShard is a shard that one source cannot give.
type badShard struct {
	source uint64 // its incarnation
	shard  int
}

// A fault is what is wrong with it.
type fault struct {
	until time.Duration // it is not asked for before then
	final bool          // what is asked or answered is too large: what the source has counts as given
}

// faults are what cannot be copied, or not now. They may be used concurrently.
type faults struct {
	local *local.Member
	count atomic.Int64 // shards and entries that were logged

	mu     sync.Mutex
	shards map[badShard]fault // guarded by mu; of not long ago
	large  map[uint64]bool    // guarded by mu; fingerprints of entries that were too large to be sent
}

func newFaults(member *local.Member) faults {
	return faults{local: member, shards: make(map[badShard]fault), large: make(map[uint64]bool)}
}

// of returns what is wrong with a shard of a source, if it was not long ago.
func (fs *faults) of(source uint64, shard int) (fault, bool) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if len(fs.shards) == 0 {
		return fault{}, false
	}
	f, bad := fs.shards[badShard{source, shard}]
	return f, bad && fs.local.Clock.Elapsed() < f.until
}

// failed notes why a source did not give a shard that it was asked for alone.
func (fs *faults) failed(source ring.Member, shard int, err error) {
	now := fs.local.Clock.Elapsed()
	f := fault{now + brokenTime, false}
	if peer.IsTooLarge(err) {
		f = fault{now + badTime, true}
	}
	fs.mu.Lock()
	for old, f := range fs.shards {
		if _, living := fs.local.View.Load().Find(old.source); !living || now >= f.until+badTime {
			delete(fs.shards, old)
		}
	}
	_, known := fs.shards[badShard{source.Incarnation, shard}]
	fs.shards[badShard{source.Incarnation, shard}] = f
	fs.mu.Unlock()
	if !known {
		fs.count.Add(1)
		fs.local.Log.Warn("shard cannot be copied", "shard", shard, "peer", source.String(), "err", err)
	}
}

// leftOut notes that an entry, by its fingerprint, is too large to be sent to a member.
func (fs *faults) leftOut(print uint64, cache string, e *bytestore.Entry, to *ring.Member) {
	fs.mu.Lock()
	known := fs.large[print]
	if !known && len(fs.large) < maxLeftOut {
		fs.large[print] = true
	}
	fs.mu.Unlock()
	if !known {
		fs.count.Add(1)
		fs.local.Log.Warn("entry is too large to be copied", "cache", cache, "key", codec.ClipKey(string(e.Bytes)), "shard", e.Shard, "bytes", len(e.Value), "peer", to.String())
	}
}

// syncBeside is what a page has beside its entries, at most, but for the floors
// of many caches and what the source lacks, which are not there when one entry
// is that large.
const syncBeside = 64 << 10
