package linear

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// Keys of a whole cache: the primary of each shard says what there is.

// PlaceOf returns the place of a key in the order in which keys are gone through.
func PlaceOf(n protocol.Name) protocol.Cursor {
	return protocol.Cursor{Hash: ring.Hash(ring.Keyspace(n.Cache), n.Key), Key: n.Key}
}

// list answers a member that goes through a cache, or through all: then it names none.
func (l *Caches) list(q *protocol.List) protocol.Listed {
	a := protocol.Listed{Epoch: l.elsewhere().Epoch}
	if q.Ground {
		l.Account(q.Cache).used.Store(true) // which ends a restore
	}
	if q.Ground && q.Most == 0 {
		a.Refused = l.evictShards(q)
		return a
	}
	now := l.Clock.Elapsed()
	var found []*cell
	size := 0
	for number := range l.shards {
		if !q.Shards.Has(number) {
			continue
		}
		sh := &l.shards[number]
		sh.mu.Lock()
		if _, ok := l.decides(sh, number, q.Epoch); !ok {
			sh.mu.Unlock()
			a.Refused = append(a.Refused, number)
			continue
		}
		for n, c := range sh.cells {
			if c.pending() && c.own && (!q.Ground || c.before != nil) {
				c = c.before // until all have the new one
			}
			if c == nil || q.Cache != "" && n.Cache != q.Cache || PlaceOf(n).Compare(q.From) < 0 {
				continue
			}
			// What is to be deleted is all by which a member may answer, also that there is nothing.
			if c.IsValue() && !c.expired(now) || q.Ground && (c.pending() || c.Flags&protocol.FlagTombstone == 0) {
				found = append(found, c)
				size += len(c.Key)
				if q.Values {
					size += len(c.Value)
				}
			}
		}
		if q.Ground {
			for n := range sh.flights {
				if n.Cache == q.Cache {
					delete(sh.flights, n)
				}
			}
		}
		sh.mu.Unlock()
		if q.Most > 0 && (len(found) >= q.Most || size > pageBytes) && number < ring.Shards-1 {
			a.Next = protocol.Cursor{Hash: ring.FirstHash(number + 1)} // places are in the order of shards
			break
		}
	}
	if a.Count = len(found); q.Most == 0 {
		a.Used = l.Account(q.Cache).used.Load()
		return a
	}
	slices.SortFunc(found, func(a, b *cell) int { return PlaceOf(a.Name).Compare(PlaceOf(b.Name)) })
	size = 0
	for _, c := range found {
		sent := c.out(now)
		if !q.Values {
			sent.Value = nil
		}
		if size += len(sent.Value) + len(sent.Key); len(a.Cells) == q.Most || size > pageBytes && len(a.Cells) > 0 {
			a.Next = PlaceOf(c.Name)
			break
		}
		a.Cells = append(a.Cells, sent)
	}
	return a
}

// Scan returns keys of a cache that have a value, in their order from a place on, and the place to go on from;
// zero: that was all. Of each member come most at most.
func (l *Caches) Scan(ctx context.Context, cache string, from protocol.Cursor, most int, values bool) (found []protocol.LinearEntry, next protocol.Cursor, err error) {
	return l.scan(ctx, protocol.List{Scan: protocol.Scan{Cache: cache, From: from, Most: min(most, protocol.MaxScanned), Values: values}})
}

func (l *Caches) scan(ctx context.Context, q protocol.List) (found []protocol.LinearEntry, next protocol.Cursor, err error) {
	var mu sync.Mutex
	err = l.askAll(ctx, q, func(a *protocol.Listed) {
		mu.Lock()
		defer mu.Unlock()
		found = append(found, a.Cells...)
		if a.Next != (protocol.Cursor{}) && (next == protocol.Cursor{} || a.Next.Compare(next) < 0) {
			next = a.Next
		}
	})
	if err != nil {
		return nil, protocol.Cursor{}, err
	}
	slices.SortFunc(found, func(a, b protocol.LinearEntry) int { return PlaceOf(a.Name).Compare(PlaceOf(b.Name)) })
	if next != (protocol.Cursor{}) {
		found = slices.DeleteFunc(found, func(c protocol.LinearEntry) bool { return PlaceOf(c.Name).Compare(next) >= 0 })
	}
	return found, next, nil
}

// Count returns how many keys of a cache have a value.
func (l *Caches) Count(ctx context.Context, cache string) (count int, err error) {
	var mu sync.Mutex
	err = l.askAll(ctx, protocol.List{Scan: protocol.Scan{Cache: cache}}, func(a *protocol.Listed) {
		mu.Lock()
		defer mu.Unlock()
		count += a.Count
	})
	return count, err
}

// askAll asks the primary of each shard about a cache. heed is called for each answer, by several goroutines.
func (l *Caches) askAll(ctx context.Context, q protocol.List, heed func(*protocol.Listed)) error {
	var open []int
	for number := ring.ShardOfHash(q.From.Hash); number < ring.Shards; number++ {
		open = append(open, number)
	}
	for began := l.Clock.Elapsed(); len(open) > 0; {
		changed := l.Group.Changed()
		if err := l.stopped(ctx, began); err == errImpatient {
			return fmt.Errorf("%w for %d shards", err, len(open))
		} else if err != nil {
			return err
		}
		before := len(open)
		open = l.askSome(ctx, q, open, heed)
		if len(open) == before {
			wait(ctx, changed, againTime)
		} else {
			began = l.Clock.Elapsed()
		}
	}
	return nil
}

// askSome asks the primaries of some shards, and returns the shards of which nothing was heard.
func (l *Caches) askSome(ctx context.Context, q protocol.List, shards []int, heed func(*protocol.Listed)) (open []int) {
	p := l.plan.Load()
	if p == nil {
		return shards
	}
	q.Epoch = p.number()
	parts := make(map[uint64]*protocol.ShardSet)
	members := make(map[uint64]ring.Member)
	for _, number := range shards {
		m, ok := p.primary(number)
		if !ok {
			open = append(open, number)
			continue
		}
		if parts[m.Incarnation] == nil {
			parts[m.Incarnation], members[m.Incarnation] = new(protocol.ShardSet), m
		}
		parts[m.Incarnation].Add(number)
	}
	var mu sync.Mutex
	var asking sync.WaitGroup
	for id, part := range parts {
		asking.Go(func() {
			own := q
			own.Shards = *part
			a, err := l.listAt(ctx, members[id], &own)
			if err == nil {
				heed(&a)
			}
			mu.Lock()
			defer mu.Unlock()
			for number := range ring.Shards {
				if part.Has(number) && (err != nil || slices.Contains(a.Refused, number)) {
					open = append(open, number)
				}
			}
		})
	}
	asking.Wait()
	return open
}

func (l *Caches) listAt(ctx context.Context, m ring.Member, q *protocol.List) (a protocol.Listed, err error) {
	if m.Incarnation == l.Incarnation {
		return l.list(q), nil
	}
	reply, err := l.call(ctx, m, protocol.OpList, q.Append(nil))
	if err != nil {
		return a, err
	}
	return protocol.ReadListed(reply.Body)
}
