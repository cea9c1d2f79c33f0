package replication

import (
	"time"

	"github.com/peercache/peercache/internal/model/version"
)

// minHistory is the initial capacity of a history. It must be a power of two.
const minHistory = 64

// A history holds the most recent results of operations, up to maxOperations. It
// is a ring buffer with a hash index. The records of each hash bucket are chained
// from newest to oldest, and a link to a dropped record ends the chain, so dropping
// a record does not touch the index. A history contains no pointers for the garbage
// collector to scan. The zero value is empty.
type history struct {
	records []result // indexed by sequence number modulo the length
	buckets []bucket
	// The stored records have the sequence numbers dropped+1 to added.
	dropped, added uint64
}

// A bucket is an element of the hash index. Its high 48 bits are the sequence number
// of the newest record. Its low 16 bits are a Bloom filter of the IDs in the chain,
// so most lookups of a new ID avoid the CPU cache miss of reading a record.
type bucket uint64

const filterBits = 16

func (b bucket) newest() uint64 { return uint64(b >> filterBits) }

// filterOf returns the filter bit of an operation ID.
func filterOf(id uint64) bucket { return 1 << (id >> 32 % filterBits) }

// A result is the record of a finished operation.
type result struct {
	id         uint64
	version    version.Version
	count      Count
	at         time.Duration // time at which the record was added
	older      uint32        // distance to the next older record in the bucket, or 0
	replicated bool          // see operation.replicated
}

func (h *history) len() int { return int(h.added - h.dropped) }

func (h *history) record(seq uint64) *result { return &h.records[seq&uint64(len(h.records)-1)] }

// bucket returns the bucket of an operation ID. IDs are random, except for their
// lowest bit.
func (h *history) bucket(id uint64) *bucket { return &h.buckets[id>>1&uint64(len(h.buckets)-1)] }

// find returns the newest record with the given ID, or nil if there is none.
func (h *history) find(id uint64) *result {
	if h.len() == 0 || *h.bucket(id)&filterOf(id) == 0 {
		return nil
	}
	for seq := h.bucket(id).newest(); seq > h.dropped; {
		r := h.record(seq)
		if r.id == id {
			return r
		}
		if r.older == 0 {
			break
		}
		seq -= uint64(r.older)
	}
	return nil
}

// add appends a record, and grows the buffer if it is full.
func (h *history) add(r result) {
	if h.len() == len(h.records) {
		old := *h
		size := max(2*len(h.records), minHistory)
		*h = history{records: make([]result, size), buckets: make([]bucket, size)}
		for old.len() > 0 {
			h.add(*old.oldest())
			old.dropOldest()
		}
	}
	h.added++
	b := h.bucket(r.id)
	filter := filterOf(r.id)
	r.older = 0
	if b.newest() > h.dropped {
		r.older = uint32(h.added - b.newest())
		filter |= *b & (1<<filterBits - 1)
	}
	*b = bucket(h.added<<filterBits) | filter
	*h.record(h.added) = r
}

// oldest returns the oldest record. The history must not be empty.
func (h *history) oldest() *result { return h.record(h.dropped + 1) }

func (h *history) dropOldest() { h.dropped++ }
