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
	tooLargeRetryDelay = time.Minute      // how long a shard that is too large for a request or reply is not asked for again
	brokenRetryDelay   = 10 * time.Second // how long one is not that the source cannot give, or gives in a way that cannot be read
	maxOmittedEntries  = 1 << 10          // of which it is known that they were logged
)

// A badShard is a shard that one source cannot give.
type sourceShard struct {
	source uint64 // its incarnation
	shard  int
}

// A fault is what is wrong with it.
type transferFailure struct {
	until time.Duration // it is not asked for before then
	final bool          // what is asked or answered is too large: what the source has counts as given
}

// faults are what cannot be copied, or not now. They may be used concurrently.
type transferFailures struct {
	local *local.Member
	count atomic.Int64 // shards and entries that were logged

	mu     sync.Mutex
	shards map[sourceShard]transferFailure // guarded by mu; of not long ago
	large  map[uint64]bool                 // guarded by mu; fingerprints of entries that were too large to be sent
}

func newTransferFailures(member *local.Member) transferFailures {
	return transferFailures{local: member, shards: make(map[sourceShard]transferFailure), large: make(map[uint64]bool)}
}

// of returns what is wrong with a shard of a source, if it was not long ago.
func (fs *transferFailures) lookup(source uint64, shard int) (transferFailure, bool) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if len(fs.shards) == 0 {
		return transferFailure{}, false
	}
	f, bad := fs.shards[sourceShard{source, shard}]
	return f, bad && fs.local.Clock.Elapsed() < f.until
}

// failed notes why a source did not give a shard that it was asked for alone.
func (fs *transferFailures) recordShard(source ring.Member, shard int, err error) {
	now := fs.local.Clock.Elapsed()
	f := transferFailure{now + brokenRetryDelay, false}
	if peer.IsTooLarge(err) {
		f = transferFailure{now + tooLargeRetryDelay, true}
	}
	fs.mu.Lock()
	for old, f := range fs.shards {
		if _, alive := fs.local.View.Load().Find(old.source); !alive || now >= f.until+tooLargeRetryDelay {
			delete(fs.shards, old)
		}
	}
	_, known := fs.shards[sourceShard{source.Incarnation, shard}]
	fs.shards[sourceShard{source.Incarnation, shard}] = f
	fs.mu.Unlock()
	if !known {
		fs.count.Add(1)
		fs.local.Log.Warn("shard cannot be copied", "shard", shard, "peer", source.String(), "err", err)
	}
}

// leftOut notes that an entry, by its fingerprint, is too large to be sent to a member.
func (fs *transferFailures) recordOmitted(fingerprint uint64, cache string, e *bytestore.Entry, to *ring.Member) {
	fs.mu.Lock()
	known := fs.large[fingerprint]
	if !known && len(fs.large) < maxOmittedEntries {
		fs.large[fingerprint] = true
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
const maxPageOverhead = 64 << 10
