package redis

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
)

// A keyspace is the storage on which commands operate. See backend.DB for the
// meanings of the methods.
type keyspace interface {
	Now() time.Time
	Get(ctx context.Context, key string) (backend.Item, bool, error)
	GetMany(ctx context.Context, keys []string) (map[string]backend.Item, error)
	Lookup(ctx context.Context, key string) (backend.Entry, error)
	Set(ctx context.Context, key string, it backend.Item, life backend.Lifetime) error
	SetMany(ctx context.Context, items map[string]backend.Item, ttl time.Duration) map[string]error
	Add(ctx context.Context, items map[string]backend.Item, life backend.Lifetime) (bool, error)
	Update(ctx context.Context, key string, decide decideFunc) (backend.Entry, uint64, error)
	Remove(ctx context.Context, keys []string) (int, error)
	RejectTooLarge(ctx context.Context, key string, reason error) error
}

type decideFunc = func(*backend.Entry) backend.Mutation

// atomically calls f with a draft of key and commits the changes to the draft as
// one write. If the key has changed in the meantime, it calls f again with a new
// draft. If f returns an error, nothing is written. This is optimistic concurrency
// control (Kung and Robinson, 1981).
//
// If the changes include an unconditional write and the result is too large to
// store, the key is deleted. keys may itself be a draft, as it is for a script
// in a transaction.
func atomically(ctx context.Context, keys keyspace, key string, f func(*draft) error) error {
	var d draft
	var aborted error
	_, _, err := keys.Update(ctx, key, func(entry *backend.Entry) backend.Mutation {
		d = draft{key: key, entry: *entry, now: keys.Now()}
		aborted = f(&d)
		if aborted != nil {
			return backend.Mutation{}
		}
		return d.change
	})
	if d.overwritten && errors.Is(err, peercache.ErrTooLarge) {
		return keys.RejectTooLarge(ctx, key, err)
	}
	return cmp.Or(err, aborted)
}

// A draft is a private copy of one key. It implements keyspace without any I/O, and
// must not be used with other keys.
type draft struct {
	key         string
	now         time.Time        // fixed at creation, so that TTLs do not count down
	entry       backend.Entry    // state of the key after the changes so far
	change      backend.Mutation // all changes so far, combined
	overwritten bool             // whether the changes include an unconditional write
}

// apply adds a mutation to the draft.
func (d *draft) apply(m backend.Mutation) {
	switch {
	case m.Action == backend.Keep:
	case m.Action == backend.Delete || m.Life.Expired:
		d.entry = backend.Entry{}
		d.change = backend.Mutation{Action: backend.Delete}
	case m.Action == backend.ReplaceKeepTTL:
		// If an earlier mutation has set a TTL, that TTL still has to be written.
		d.change.Action = cmp.Or(d.change.Action, backend.ReplaceKeepTTL)
		d.entry.Item = m.Item
		d.change.Item = m.Item
	default:
		d.change = m
		d.entry.Item = m.Item
		d.entry.Found = true
		d.entry.Expires = m.Life.Deadline
		if m.Life.Deadline.IsZero() && m.Life.TTL > 0 {
			d.entry.Expires = d.now.Add(m.Life.TTL)
		}
	}
}

func (d *draft) Now() time.Time { return d.now }

func (d *draft) Get(context.Context, string) (backend.Item, bool, error) {
	return d.entry.Item, d.entry.Found, nil
}

func (d *draft) GetMany(context.Context, []string) (map[string]backend.Item, error) {
	if !d.entry.Found {
		return nil, nil
	}
	return map[string]backend.Item{d.key: d.entry.Item}, nil
}

func (d *draft) Lookup(context.Context, string) (backend.Entry, error) { return d.entry, nil }

func (d *draft) Set(_ context.Context, _ string, it backend.Item, life backend.Lifetime) error {
	d.apply(backend.ReplaceWith(it, life))
	d.overwritten = true
	return nil
}

func (d *draft) SetMany(ctx context.Context, items map[string]backend.Item, ttl time.Duration) map[string]error {
	for key, it := range items {
		d.Set(ctx, key, it, backend.Lifetime{TTL: ttl})
	}
	return nil
}

func (d *draft) Add(_ context.Context, items map[string]backend.Item, life backend.Lifetime) (bool, error) {
	if d.entry.Found {
		return false, nil
	}
	d.apply(backend.ReplaceWith(items[d.key], life))
	return true, nil
}

func (d *draft) Update(_ context.Context, _ string, decide decideFunc) (backend.Entry, uint64, error) {
	old := d.entry
	d.apply(decide(&old))
	return old, 0, nil
}

func (d *draft) Remove(context.Context, []string) (deleted int, _ error) {
	if d.entry.Found {
		deleted = 1
	}
	d.apply(backend.Mutation{Action: backend.Delete})
	return deleted, nil
}

func (d *draft) RejectTooLarge(_ context.Context, _ string, reason error) error {
	d.apply(backend.Mutation{Action: backend.Delete})
	return reason
}
