package peercache

import (
	"context"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/bytestore"
	"github.com/peercache/peercache/internal/clock"
	"github.com/peercache/peercache/internal/codec"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/ring"
	"github.com/peercache/peercache/internal/store"
)

// The way of a hit: the near tier, then the store of this node. Whatever is
// not plain there goes the long way of [Cache.find].

// Each near hit looks whether this process was paused; in a rush only one in lookedHits of a goroutine does. The look reads
// the processor's counter, which keeps the cache misses of two hits from overlapping and takes longer than the rest.
const lookedHits = 16

// nearHit returns the near value of a key. near is the key's hash in the near
// tier, as everywhere here; hash is the one that places it.
func (c *Cache[V]) nearHit(near uint64, key string) (v V, ok bool) {
	var now clock.Moment
	pauses := &c.n.local.Pauses
	hits := c.sp.Count.NearHits.Cell()
	hit := hits.Load() + 1
	looked := c.linear || pauses.Span == 0 || hit%lookedHits == 0 || !c.rush.On(pauses.Beats())
	if looked {
		if !c.linear && !c.near.Holds(near) {
			return v, false // the way past the near tier looks by itself
		}
		now = pauses.Moment()
	}
	if c.linear && !c.n.strong.LeasedAt(now.Recent+clock.GlanceTime) {
		return v, false // before it is looked for: what is found then was valid when the call began, or came since
	}
	e, counted := c.near.Find(near, key)
	if e == nil || e.Expires() && c.near.Expired(e, pauses.Glance()) {
		return v, false
	}
	v, err := c.handOut(e.Value)
	if err != nil {
		return v, false // the long way tells it
	}
	if hits.Add(1)%lookedHits == 0 {
		c.rush.Count(pauses.Beats(), lookedHits)
	}
	if hit%store.SampledHits == 0 {
		c.sample(store.GotNear, now, e.Age(c.n.local.HLC.Read()))
		c.sp.NoteRead(key, store.SampledHits)
	}
	if looked || counted {
		c.n.shards.Heat.NoteNear(e.Told)
	}
	return v, true
}

// sample notes how long a hit took that stands for others, and how old the entry is.
func (c *Cache[V]) sample(o store.Outcome, began clock.Moment, age time.Duration) {
	t := c.sp.Times.Load()
	t.Took(o, c.n.local.Pauses.Since(began), store.SampledHits)
	t.Add(&t.AtHit, age, store.SampledHits)
}

// getPast is Get past the near tier.
func (c *Cache[V]) getPast(ctx context.Context, near uint64, key string) (V, Source, error) {
	hash := ring.Hash(c.sp.Keyspace, key)
	if v, ok := c.ownHit(near, hash, key); ok {
		return v, SourceStore, nil
	}
	v, from, err := c.find(ctx, near, hash, key, c.loads)
	if err == nil && from == SourceNone {
		err = ErrNotFound
	}
	return v, from, err
}

// ownHit returns a value that this node holds as an owner of its key. It gives
// up where there is more to do than to read it.
func (c *Cache[V]) ownHit(near, hash uint64, key string) (v V, ok bool) {
	n, shard := c.n, ring.ShardOfHash(hash)
	n.store.LRU.Prefetch(hash)
	now := n.local.Pauses.Moment() // a pause makes shards stale
	// The token before the view: when a shard is lost, near values are dropped after the view has changed.
	token := c.near.Token(near)
	if c.linear || c.life.Err() != nil || !n.holdsAll(shard) {
		return v, false
	}
	k := &bytestore.Key{Hash: hash, Space: c.sp.ID, Shard: uint16(shard), Name: key}
	var meta bytestore.Meta
	var size int
	if p, raw := any(&v).(*[]byte); raw && c.tag == codec.BytesID {
		// What the store gives is a copy already.
		*p, ok = n.store.LRU.ReadInto(k, &meta, nil)
		*p = slices.Clip(*p) // it may be shared by callers that append to it
		size = len(*p)
		ok = ok && c.plain(&meta)
	} else {
		v, size, ok = c.readOwn(k, &meta)
	}
	if !ok {
		var none V
		return none, false
	}
	reads := c.sp.Count.OwnHits.Inc()
	if reads%store.SampledHits == 0 {
		c.sample(store.GotHere, now, c.n.local.HLC.Age(store.OrderOf(meta.Version).V.Time))
		c.sp.NoteRead(key, store.SampledHits)
	}
	n.shards.Heat.Note(hash)
	if !c.near.Admits(near, size, reads) {
		return v, true // it is the caller's alone
	}
	if now := n.local.Pauses.Glance(); meta.Expires == 0 || meta.Expires > now {
		until := c.near.Until(meta.Expires, time.Duration(meta.Idle)*time.Millisecond, now)
		c.near.Put(near, key, v, size, until, token, store.OrderOf(meta.Version).V.Time)
	}
	v, err := c.handOut(v)
	return v, err == nil // else the long way tells it
}

// holdsAll reports whether this node owns a shard and has all of it: then every
// write of it comes here.
func (n *Node) holdsAll(shard int) bool {
	// The view before the shard's state: a shard is marked before the view in
	// which it has to be filled is there to see.
	return n.local.View.Load().Owns(n.local.Incarnation, shard) && n.shards.Filled(shard)
}

// plain tells whether an entry is a value of this cache's codec.
func (c *Cache[V]) plain(m *bytestore.Meta) bool {
	return m.Tag == c.tag && m.Flags&(protocol.FlagTombstone|protocol.FlagNegative) == 0
}

// readOwn reads and decodes what the store holds of a key.
func (c *Cache[V]) readOwn(k *bytestore.Key, meta *bytestore.Meta) (v V, size int, ok bool) {
	buf, _ := c.n.buffers.Get().(*readBuffer)
	if buf == nil {
		buf = new(readBuffer)
	}
	defer c.n.buffers.Put(buf)
	data, ok := c.n.store.LRU.ReadInto(k, meta, buf[:0])
	if !ok || !c.plain(meta) {
		return v, 0, false
	}
	v, err := codec.Decode(c.codec, data)
	return v, len(data), err == nil
}

// A readBuffer holds an encoded value while it is decoded, unless it is large.
type readBuffer [4 << 10]byte
