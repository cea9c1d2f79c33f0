package repair

import (
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/store"
)

// appendShard appends to a page what a shard has that the asker has not, from
// the place after on. When that is too much for the page, it appends what is
// below some place, which it returns, and 0 when it appended all. It returns
// false, and the page as it was, when nothing of the shard fits beside what is
// on it.
func (s *Shards) appendShard(page []byte, t protocol.EntryCodec, requested *protocol.ShardInventory, after uint64, hot bool, to *ring.Member) (extended []byte, next uint64, fits bool) {
	have := make(map[uint64]bool, len(requested.Fingerprints)) // false: not met here
	for _, f := range requested.Fingerprints {
		have[f] = false
	}
	// An idle entry that has expired only here must not look deleted.
	s.store.Purge(requested.Shard, func(e *bytestore.Entry) bool {
		f := store.Fingerprint(e)
		_, live := have[f]
		if live {
			have[f] = true
		}
		return live
	})
	// How far this node is goes first, and its floors last: an entry that
	// comes or goes meanwhile is then sent twice rather than never.
	s.coverUntracked(requested.Shard, nil) // the marks have to cover all that is sent
	pending := s.pendingSources(requested.Shard)
	b := protocol.AppendSyncHead(page, requested.Shard, s.store.Vectors.VersionVector(requested.Shard))
	if len(pending) > 0 {
		b = protocol.AppendSyncAwaiting(b, requested.Shard, pending)
	}
	c := store.ShardPage{MaxBytes: store.MaxPageBytes - len(page), AllowOversize: len(page) == 0}
	for it := s.store.Iterate(requested.Shard); it.Next(); {
		e := it.Entry()
		f := store.Fingerprint(&e)
		_, had := have[f]
		if had {
			if have[f] = true; hot || e.Idle == 0 {
				continue
			}
		}
		pos := s.store.PagePosition(&e)
		if hot && e.Frequency == 0 || pos < after || !c.Accepts(pos) {
			continue // looked at all the same, for what the asker has
		}
		if had { // but perhaps with an earlier expiry
			c.Add(pos, s.appendExpiry(c.Records, t, &e))
		} else {
			c.Add(pos, s.appendEntry(c.Records, t, &e, f, to))
		}
	}
	c.Trim()
	if c.Limit != 0 && len(c.Parts) == 0 {
		return page, 0, false
	}
	b = append(b, c.Records...)
	var lacks []uint64
	if after == 0 && !hot {
		for f, found := range have {
			if !found {
				lacks = append(lacks, f)
			}
		}
	}
	watermarks := protocol.SyncWatermarks{Clear: s.store.ClearsByName(requested.Shard)}
	if !hot { // the asker adopts nothing before it has the rest
		watermarks.GC = s.store.GCWatermarks(requested.Shard)
	}
	return protocol.AppendSyncTail(b, requested.Shard, watermarks, lacks), c.Limit, true
}

// appendSynced appends the record of an entry. Of one that is too large for any
// reply, or for what the asker keeps, it says that it is left out.
func (s *Shards) appendEntry(b []byte, t protocol.EntryCodec, e *bytestore.Entry, fingerprint uint64, to *ring.Member) []byte {
	ns := s.store.NamespaceByID(e.Namespace)
	if ns == nil {
		return b // nothing of the cache is held any more
	}
	held, name := store.EntryOf(e.Meta, e.Value), ns.Name
	extended := t.AppendSyncEntry(b, name, e.Bytes, e.Frequency, &held)
	limit, v := s.Hooks.MaxBody()-maxPageOverhead, s.local.View.Load()
	kept := len(e.Value) <= v.MinValueLimit || len(e.Value) <= v.ValueLimit(to.Incarnation)
	if kept && (len(extended)-len(b) <= limit || len(deflate(extended[len(b):])) <= limit) {
		return extended
	}
	s.failures.recordOmitted(fingerprint, name, e, to)
	return t.AppendSyncOmitted(b, name, e.Bytes, held.Order)
}

// appendExpiry appends the expiry of an entry with an idle TTL.
func (s *Shards) appendExpiry(b []byte, t protocol.EntryCodec, e *bytestore.Entry) []byte {
	ns := s.store.NamespaceByID(e.Namespace)
	if ns == nil {
		return b
	}
	return t.AppendSyncExpiry(b, ns.Name, e.Bytes, store.OrderOf(e.Version), e.Expires)
}
