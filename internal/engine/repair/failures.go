package repair

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/local"
)

const (
	// tooLargeRetryDelay is the delay before retrying a shard whose request or
	// reply exceeded the size limit.
	tooLargeRetryDelay = time.Minute
	// brokenRetryDelay is the delay before retrying a shard for which the
	// source returned an error or a malformed page.
	brokenRetryDelay = 10 * time.Second
	// maxOmittedEntries limits how many oversized entries are remembered to
	// avoid logging them twice.
	maxOmittedEntries = 1 << 10
)

// A sourceShard identifies a shard on one source.
type sourceShard struct {
	source uint64 // incarnation of the source
	shard  int
}

// A transferFailure records that a shard could not be copied from a source.
type transferFailure struct {
	until time.Duration // earliest time for a retry
	// final is true if retrying cannot help, because the request or reply was
	// too large. The transfer then stops waiting for this source.
	final bool
}

// transferFailures tracks the shards and entries that could not be copied. It
// is safe for concurrent use.
type transferFailures struct {
	local *local.Member
	count atomic.Int64 // number of shards and entries logged

	mu sync.Mutex
	// shards holds the recent failures. It is guarded by mu.
	shards map[sourceShard]transferFailure
	// large holds the hashes of the entries that were too large to send.
	// It is guarded by mu.
	large map[uint64]bool
}

func newTransferFailures(member *local.Member) transferFailures {
	return transferFailures{
		local:  member,
		shards: make(map[sourceShard]transferFailure),
		large:  make(map[uint64]bool),
	}
}

// lookup returns the recorded failure to copy a shard from a source, and
// reports whether the retry delay is still running.
func (fs *transferFailures) lookup(source uint64, shard int) (transferFailure, bool) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if len(fs.shards) == 0 {
		return transferFailure{}, false
	}
	f, bad := fs.shards[sourceShard{source, shard}]
	return f, bad && fs.local.Clock.Elapsed() < f.until
}

// recordShard records that a request for a single shard failed with err. It
// logs only the first of repeated failures.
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
		fs.local.Log.Warn("shard transfer failed", "shard", shard, "peer", source.String(), "err", err)
	}
}

// recordOmitted logs and counts an entry that is too large to send to a member.
// It does nothing if the same key and version have been recorded before.
func (fs *transferFailures) recordOmitted(
	hash uint64, cache string, e *bytestore.Entry, to *ring.Member,
) {
	fs.mu.Lock()
	known := fs.large[hash]
	if !known && len(fs.large) < maxOmittedEntries {
		fs.large[hash] = true
	}
	fs.mu.Unlock()
	if !known {
		fs.count.Add(1)
		fs.local.Log.Warn("entry too large for shard transfer",
			"cache", cache, "shard", e.Shard, "bytes", len(e.Value), "peer", to.String())
	}
}

// maxPageOverhead is the space that a page reserves for data other than
// entries. It does not allow for long lists of watermarks or of missing
// entries, because such lists are not expected in a page that is filled by a
// single entry.
const maxPageOverhead = 64 << 10
