package read

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/store"
)

// A batchRequest is the server-side state of an OpGetMany request. Entries
// found in the local store are encoded directly into body. The results for the
// remaining keys are merged in later by encodeBatchReply.
type batchRequest struct {
	keys    []string
	policy  protocol.ReadPolicy
	body    []byte // encoded entries of the keys found in the store
	ends    []int  // end offset in body of each key's entry
	digest  uint64 // of the requester's view
	states  []keyState
	missing []int       // indexes of the keys in state keyMissing
	owned   []ownership // of the keys in missing
	syncing []int       // indexes of the keys that need a read repair
	// checked holds the ownership of the keys that are refused or have had a read repair.
	checked map[int]ownership
	// scopes and leased have an element for each key for which a lease was requested.
	scopes []protocol.LeaseScope
	leased []leasedEntry
}

// A leasedEntry describes the entry that a batch reply contains for a key.
type leasedEntry struct {
	order   version.Order // zero for a miss
	inScope bool
}

// A keyState is the state of a key in a batchRequest.
type keyState uint8

const (
	keyFound    keyState = iota // the entry is encoded in body
	keyMissing                  // the key is absent or must be loaded
	keyRefused                  // the key's ownership has an error
	keyDeferred                 // the caller must request the key in another batch
)

// deferMissing makes the caller request all but the first keep missing keys again.
func (q *batchRequest) deferMissing(keep int) {
	keep = min(keep, len(q.missing))
	for _, i := range q.missing[keep:] {
		q.states[i] = keyDeferred
	}
	q.missing = q.missing[:keep]
	q.owned = q.owned[:keep]
}

// appendEntry encodes a stored entry as the reply for key i.
func (q *batchRequest) appendEntry(t *protocol.EntryCodec, i int, e *protocol.Entry) {
	q.body = t.AppendEntry(wire.AppendByte(q.body, protocol.ReplyEntry), e)
	q.noteEntry(i, e)
}

// noteEntry records the entry that the reply contains for key i.
func (q *batchRequest) noteEntry(i int, e *protocol.Entry) {
	if i < len(q.leased) {
		q.leased[i] = leasedEntry{e.Order, isInScope(e, q.scopes[i])}
	}
}

// appendGrants appends a grant to a reply for each key for which a lease was
// requested. from is the incarnation of the requester.
func (rd *Reader) appendGrants(body []byte, from uint64, ns *store.Namespace, q *batchRequest) []byte {
	for i, e := range q.leased {
		var grant protocol.Grant
		if e.inScope {
			grant = rd.leases.Grant(from, ns, q.keys[i], e.order)
		}
		body = grant.Append(body)
	}
	return body
}

// ServeGetMany handles a peer's OpGetMany request. from is the peer's
// incarnation.
func (rd *Reader) ServeGetMany(
	ctx context.Context, from uint64, req mux.Request, progress func(mux.Reply) bool,
) mux.Reply {
	get, err := protocol.ReadGetMany(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := rd.store.NamespaceForRequest(get.Cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	ns.Count.ServerRequests.Add(1)
	budget, err := newReplyBudget(ctx, &req, len(get.Keys), progress)
	if err != nil {
		return peer.ErrorReply(err)
	}
	arena := rd.NewArena()
	q := batchRequest{
		keys: get.Keys, policy: get.Policy, digest: req.Fields.Digest, body: arena.takeBuffer(),
		scopes: get.Leases, leased: make([]leasedEntry, len(get.Leases)), checked: make(map[int]ownership),
	}
	err = rd.lookupBatch(ns, &q, &budget)
	// Cached values wait neither for read repairs nor for loads. If the batch has cached
	// values, the reply contains these values, and the caller requests the other keys
	// again.
	if err == nil && len(q.syncing) > 0 && len(q.body) == 0 {
		progress(mux.Reply{Code: protocol.ProgressLoading})
		rd.repairBatch(ctx, ns, &q)
		err = rd.lookupBatch(ns, &q, &budget)
	}
	if err == nil && q.allFound() {
		announceIfLarge(len(q.body), progress)
		body := rd.appendGrants(q.body, from, ns, &q)
		arena.adoptBuffer(body)
		return mux.Reply{Body: body, Free: arena.Release}
	}
	defer arena.Release()
	arena.adoptBuffer(q.body)
	if err != nil {
		return peer.ErrorReply(err)
	}

	results := arena.newResults(len(q.keys))
	sender := &requester{
		from: from, digest: q.digest, canLoad: get.LoadTimeout > 0, isOwner: get.FromOwner, progress: progress,
	}
	rd.completeBatch(ctx, ns, &q, &get, sender, results)
	if err := rd.reserveForResults(&q, results, &budget); err != nil {
		return peer.ErrorReply(err)
	}
	body := rd.encodeBatchReply(ns, &q, results, budget.limit)
	announceIfLarge(len(body), progress)
	return mux.Reply{Body: rd.appendGrants(body, from, ns, &q)}
}

// repairBatch runs the read repairs of q.
func (rd *Reader) repairBatch(ctx context.Context, ns *store.Namespace, q *batchRequest) {
	keys := q.keys
	owned := make([]ownership, len(q.syncing))
	forEach(q.syncing, func(position, i int) { owned[position] = rd.repairForPeer(ctx, ns, keys[i]) })
	for position, i := range q.syncing {
		q.checked[i] = owned[position]
	}
}

// completeBatch sets the results of the keys that are missing or refused.
func (rd *Reader) completeBatch(
	ctx context.Context, ns *store.Namespace, q *batchRequest, get *protocol.GetMany,
	sender *requester, results []Result,
) {
	for i, own := range q.checked {
		results[i].Err = own.err
	}
	mayWait := get.Load && q.policy.Claim.Mode != protocol.ClaimOnly
	if mayWait && len(q.missing) < len(q.keys) {
		q.deferMissing(0)
	} else if sender.canLoad && !ns.CanLoad() {
		q.deferMissing(protocol.MaxDelegations)
	}
	if len(q.missing) == 0 {
		return
	}
	s, m := sender.newSpec(ns, get.Load, &q.policy)
	s.batch = true
	s.loadTimeout = protocol.Earlier(s.loadTimeout, get.LoadTimeout)
	for position, r := range rd.serveMisses(ctx, s, m, q.keys, q.missing, q.owned) {
		results[q.missing[position]] = r
	}
}

// reserveForResults grows the budget for the keys that were not found in the store.
func (rd *Reader) reserveForResults(q *batchRequest, results []Result, budget *replyBudget) error {
	size := len(q.body)
	bound := protocol.MaxBatchBytes
	first := 0
	for i, state := range q.states {
		if state != keyMissing && state != keyRefused {
			continue
		}
		first = cmp.Or(first, results[i].encodedSize())
		size += results[i].encodedSize()
		if !rd.isCached(&results[i]) {
			bound = rd.maxBody()
		}
	}
	return budget.grow(min(size, bound), first)
}

// encodedSize returns the approximate number of bytes that r takes in a batch
// reply.
func (r *Result) encodedSize() int {
	if r.Err != nil {
		return min(len(r.Err.Error()), protocol.MaxErrorText) + protocol.MaxNameBytes + entryOverhead
	}
	if r.claim != nil {
		return len(r.claim.Owner.Addr) + entryOverhead
	}
	return r.Entry.PayloadSize() + entryOverhead
}

// A replyBudget tracks the memory reserved for a batch reply.
type replyBudget struct {
	req *mux.Request
	// limit is the allowed size of the reply in bytes, excluding one status
	// byte per key.
	limit int
	// unreserved is the number of bytes that a small reply may use without
	// reserving memory. Once the reply grows beyond this size, these bytes must
	// be reserved as well.
	unreserved int
	reserved   bool                 // reserved reports whether any memory has been reserved.
	reserve    func(size int) error // reserve blocks until size bytes have been reserved.
}

// newReplyBudget returns the budget for the reply to req, which has the given number of keys.
func newReplyBudget(
	ctx context.Context, req *mux.Request, keys int, progress func(mux.Reply) bool,
) (replyBudget, error) {
	reserve := func(size int) error { return peer.ReserveReply(ctx, req, size, progress) }
	if keys <= mux.SmallReply {
		return replyBudget{req: req, limit: mux.SmallReply - keys, unreserved: mux.SmallReply, reserve: reserve}, nil
	}
	// The status bytes alone exceed the size of a small reply.
	err := reserve(mux.SmallReply + keys)
	return replyBudget{req: req, limit: mux.SmallReply, reserved: true, reserve: reserve}, err
}

// grow tries to raise the limit to size bytes. If that much memory is not
// available, it tries to add only part bytes to the limit.
//
// If both attempts fail and the reply has no reservation yet, grow blocks until
// it can reserve part bytes. A reply that already has a reservation never
// blocks and keeps its current limit.
func (r *replyBudget) grow(size, part int) error {
	if size <= r.limit {
		return nil
	}
	for _, more := range []int{size - r.limit, part} {
		if more > 0 && r.req.TryReserve(more+r.unreserved) {
			r.addReserved(more)
			return nil
		}
	}
	if r.reserved || part <= r.limit {
		return nil
	}
	if err := r.reserve(part + r.unreserved); err != nil {
		return err
	}
	r.addReserved(part)
	return nil
}

// addReserved raises the limit after a successful reservation.
func (r *replyBudget) addReserved(more int) {
	r.limit += more
	r.unreserved = 0
	r.reserved = true
}

// lookupBatch looks up the keys of q in the local store and sets their states.
// It encodes the entries that it finds into q.body, as far as the budget
// allows. q.body must be empty.
func (rd *Reader) lookupBatch(ns *store.Namespace, q *batchRequest, budget *replyBudget) (err error) {
	q.ends = make([]int, len(q.keys))
	q.states = make([]keyState, len(q.keys))
	q.missing = nil
	q.owned = nil
	q.syncing = nil
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	for i, name := range q.keys {
		if next := i + prefetchDistance; next < len(q.keys) {
			rd.store.Entries.Prefetch(ring.Hash(ns.Keyspace, q.keys[next]))
		}
		key := ns.Key(name)
		own := rd.checkOwnership(int(key.Shard), q.digest)
		if repaired, ok := q.checked[i]; ok && own.err == nil {
			own = repaired
		}
		switch {
		case own.err != nil:
			q.states[i] = keyRefused
			q.checked[i] = own
		case own.needsRepair:
			q.states[i] = keyDeferred
			q.syncing = append(q.syncing, i)
		default:
			if q.states[i], err = rd.appendStored(ns, q, i, key, &t, budget); err != nil {
				return err
			}
		}
		if q.states[i] == keyMissing {
			q.missing = append(q.missing, i)
			q.owned = append(q.owned, own)
		}
		q.ends[i] = len(q.body)
	}
	return nil
}

// appendStored appends the stored entry of the key at index i to q.body, and returns the
// state of the key.
func (rd *Reader) appendStored(
	ns *store.Namespace, q *batchRequest, i int, key bytestore.Key, t *protocol.EntryCodec, budget *replyBudget,
) (keyState, error) {
	before := len(q.body)
	var large, full bool
	for grown := false; !q.policy.Intent.IsRefresh(); grown = true {
		size := 0
		rd.store.Entries.View(key, func(value []byte, m bytestore.Meta) {
			e := store.EntryOf(m, value)
			size = e.PayloadSize() + entryOverhead
			overBudget := before+size > budget.limit
			full = !fitsInBatch(len(q.body), e.PayloadSize()) || (grown && overBudget)
			large = len(value) > maxFastValue
			if !large && !full && !overBudget && rd.store.IsHit(&e, q.policy.AcceptsStale()) {
				q.appendEntry(t, i, &e)
			}
		})
		if full || grown || before+size <= budget.limit {
			break
		}
		// Make room for this entry. The budget grows geometrically so that
		// a batch needs only a few reservations.
		if err := budget.grow(before+max(size, min(2*before, protocol.MaxBatchBytes/4)), size); err != nil {
			return 0, err
		}
	}
	if large && !full {
		if e, pin, ok := rd.store.LookupPinned(ns, key.Name, q.policy.AcceptsStale()); ok {
			q.appendEntry(t, i, &e)
			pin.Release()
		}
	}
	switch {
	case full:
		return keyDeferred, nil
	case len(q.body) == before:
		return keyMissing, nil
	case i == 0:
		// Preallocate the reply on the assumption that all entries are as large as the first.
		want := min(len(q.body)*len(q.keys), protocol.MaxBatchBytes)
		if err := budget.grow(want, 0); err != nil {
			return 0, err
		}
		q.body = slices.Grow(q.body, max(min(want, budget.limit)-len(q.body), 0))
	}
	rd.store.OnRead(key.Hash)
	return keyFound, nil
}

// prefetchDistance is how many keys ahead lookupBatch prefetches the store's index.
const prefetchDistance = 4

// entryOverhead is an upper bound on the encoded size of an entry in a batch
// reply, excluding its value and metadata.
const entryOverhead = 64

// fitsInBatch reports whether a value of the given length can be added to a
// reply that already has size bytes. The first value always fits.
func fitsInBatch(size, value int) bool {
	return size == 0 || size+value+entryOverhead <= protocol.MaxBatchBytes
}

// isCached reports whether a repeated request would find the result r in the
// store. An uncached result must not be deferred to a later request, because
// that request would run the loader again.
func (rd *Reader) isCached(r *Result) bool {
	until := r.Entry.FreshUntil()
	return r.Err == nil && (until == 0 || until > rd.local.Clock.Elapsed())
}

// allFound reports whether every key was found in the store, in which case
// q.body is the complete reply.
func (q *batchRequest) allFound() bool {
	return !slices.ContainsFunc(q.states, func(k keyState) bool { return k != keyFound })
}

// encodeBatchReply builds the reply from the stored entries in q.body and the
// results for the missing keys. Entries that would take the reply beyond budget
// bytes are replaced by ReplyDeferred, so that the caller requests them again.
func (rd *Reader) encodeBatchReply(ns *store.Namespace, q *batchRequest, results []Result, budget int) []byte {
	var body []byte
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	from := 0
	// Every key takes at least one status byte, and possibly a grant.
	limit := rd.maxBody() - len(q.keys) - len(q.leased)*protocol.MaxGrantBytes - entryOverhead
	for i := range q.keys {
		encoded := q.body[from:q.ends[i]]
		from = q.ends[i]
		r := &results[i]
		size := max(len(encoded), r.encodedSize())
		// A result that is not cached may exceed the size of a batch, up to the limit.
		overBatch := !fitsInBatch(len(body), size) && (rd.isCached(r) || len(body)+size > limit)
		overBudget := len(body)+size > budget && size > entryOverhead
		switch {
		case r.lacksEncoding():
			body = protocol.AppendError(wire.AppendByte(body, protocol.ReplyError), protocol.ErrUnsendable)
		case r.Err == nil && size-entryOverhead > limit:
			err := fmt.Errorf("%w: loaded value of %d bytes exceeds the reply limit of %d",
				protocol.ErrTooLarge, size-entryOverhead, limit)
			body = protocol.AppendError(wire.AppendByte(body, protocol.ReplyError), err)
		case q.states[i] == keyDeferred, overBatch, overBudget:
			rd.dropClaims(ns, *r)
			body = wire.AppendByte(body, protocol.ReplyDeferred)
		case q.states[i] == keyFound:
			body = append(body, encoded...)
		default:
			code := r.replyCode()
			body = r.appendBody(wire.AppendByte(body, code), code, &t)
			if r.isConclusive() {
				q.noteEntry(i, &r.Entry)
			}
		}
	}
	return body
}
