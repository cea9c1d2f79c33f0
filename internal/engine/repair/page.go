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
func (s *Shards) appendShard(page []byte, t protocol.EntryCodec, asked *protocol.ShardHave, after uint64, hot bool, to *ring.Member) (with []byte, next uint64, fits bool) {
	have := make(map[uint64]bool, len(asked.Have)) // false: not met here
	for _, f := range asked.Have {
		have[f] = false
	}
	// An idle entry that has expired only here must not look deleted.
	s.store.Purge(asked.Shard, func(e *bytestore.Entry) bool {
		f := store.Fingerprint(e)
		_, live := have[f]
		if live {
			have[f] = true
		}
		return live
	})
	// How far this node is goes first, and its floors last: an entry that
	// comes or goes meanwhile is then sent twice rather than never.
	s.settleUnmarked(asked.Shard, nil) // the marks have to cover all that is sent
	waits := s.waits(asked.Shard)
	b := protocol.AppendSyncHead(page, asked.Shard, s.store.Vectors.Marks(asked.Shard))
	if len(waits) > 0 {
		b = protocol.AppendSyncWaits(b, asked.Shard, waits)
	}
	c := store.ShardCut{Room: store.SyncBytes - len(page), One: len(page) == 0}
	for it := s.store.Iterate(asked.Shard); it.Next(); {
		e := it.Entry()
		f := store.Fingerprint(&e)
		_, had := have[f]
		if had {
			if have[f] = true; hot || e.Idle == 0 {
				continue
			}
		}
		place := s.store.SyncPlace(&e)
		if hot && e.Heat == 0 || place < after || !c.Wants(place) {
			continue // looked at all the same, for what the asker has
		}
		if had { // but perhaps with an earlier expiry
			c.Add(place, s.appendExpiry(c.Records, t, &e))
		} else {
			c.Add(place, s.appendSynced(c.Records, t, &e, f, to))
		}
	}
	c.Cut()
	if c.Limit != 0 && len(c.Parts) == 0 {
		return page, 0, false
	}
	b = append(b, c.Records...)
	var lacks []uint64
	if after == 0 && !hot {
		for f, met := range have {
			if !met {
				lacks = append(lacks, f)
			}
		}
	}
	floors := protocol.SyncFloors{Clear: s.store.ClearsByName(asked.Shard)}
	if !hot { // the asker adopts nothing before it has the rest
		floors.Gc = s.store.GCFloors(asked.Shard)
	}
	return protocol.AppendSyncTail(b, asked.Shard, floors, lacks), c.Limit, true
}

// appendSynced appends the record of an entry. Of one that is too large for any
// reply, or for what the asker keeps, it says that it is left out.
func (s *Shards) appendSynced(b []byte, t protocol.EntryCodec, e *bytestore.Entry, print uint64, to *ring.Member) []byte {
	ns := s.store.SpaceOf(e.Space)
	if ns == nil {
		return b // nothing of the cache is held any more
	}
	held, name := store.EntryOf(e.Meta, e.Value), ns.Name
	with := t.AppendSyncEntry(b, name, e.Bytes, e.Heat, &held)
	most, v := s.Hooks.MaxBody()-syncBeside, s.local.View.Load()
	kept := len(e.Value) <= v.LeastValue || len(e.Value) <= v.Takes(to.Incarnation)
	if kept && (len(with)-len(b) <= most || len(deflate(with[len(b):])) <= most) {
		return with
	}
	s.faults.leftOut(print, name, e, to)
	return t.AppendSyncOmitted(b, name, e.Bytes, held.Order)
}

// appendExpiry appends the expiry of an entry with an idle TTL.
func (s *Shards) appendExpiry(b []byte, t protocol.EntryCodec, e *bytestore.Entry) []byte {
	ns := s.store.SpaceOf(e.Space)
	if ns == nil {
		return b
	}
	return t.AppendSyncExpiry(b, ns.Name, e.Bytes, store.OrderOf(e.Version), e.Expires)
}
