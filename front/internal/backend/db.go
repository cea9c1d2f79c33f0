// Package backend implements the storage operations that the memcached, Redis and
// HTTP protocols share, on top of a peercache.Cache.
package backend

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/engine/turn"
)

// A DB is one key space, which is stored in a cache. It is safe for concurrent
// use. Its methods treat a partial write as a success; see IgnorePartialWrite.
type DB struct {
	Cache       *peercache.Cache[Item]
	ReadThrough bool // whether Get, GetMany and LoadEntry load missing keys

	now      func() int64
	locks    keyLocks
	accesses *accessTable
}

// NewDB returns a DB that is stored in cache. The now function is a cheap clock
// that counts seconds.
func NewDB(cache *peercache.Cache[Item], readThrough bool, now func() int64) *DB {
	return &DB{Cache: cache, ReadThrough: readThrough, now: now, accesses: newAccessTable()}
}

// Get returns the item for key without its version or expiry time, and records
// the access. It loads a missing key if ReadThrough is set. The caller must not
// modify the item's value.
func (db *DB) Get(ctx context.Context, key string) (it Item, ok bool, err error) {
	if db.ReadThrough {
		it, err = db.Cache.Get(ctx, key)
		if errors.Is(err, peercache.ErrNotFound) {
			return Item{}, false, nil
		}
		ok = err == nil
	} else {
		it, ok, err = db.Cache.Lookup(ctx, key)
	}
	if ok {
		db.RecordRead(key)
	}
	return it, ok, err
}

// GetMany is like Get, but reads several keys with one request per owner.
func (db *DB) GetMany(ctx context.Context, keys []string) (items map[string]Item, err error) {
	if db.ReadThrough {
		items, err = db.Cache.GetMany(ctx, keys)
	} else {
		items, err = db.Cache.LookupMany(ctx, keys)
	}
	for key := range items {
		db.RecordRead(key)
	}
	return items, err
}

// LoadEntry is like Get, but returns the item with its version and expiry time.
// If Get returns an item that is not cached as a fresh value, such as a stale
// fallback, the version is zero and the expiry time is the current time.
func (db *DB) LoadEntry(ctx context.Context, key string) (e peercache.Entry[Item], ok bool, err error) {
	it, ok, err := db.Get(ctx, key)
	if !ok {
		return e, false, err
	}
	if e, ok, err = db.Cache.LookupEntry(ctx, key); !ok {
		e.Value = it
		e.Expires = time.Now()
	}
	return e, err == nil, err
}

// Lookup reads key from one of its owners, with its version and expiry time. It
// does not load a missing key.
func (db *DB) Lookup(ctx context.Context, key string) (Entry, error) {
	e, ok, err := db.Cache.LookupEntry(ctx, key)
	return NewEntry(e, ok), err
}

// Set writes an item unconditionally. It deletes the key instead if the lifetime
// has already ended or if the item is too large; see RejectTooLarge.
func (db *DB) Set(ctx context.Context, key string, it Item, life Lifetime) error {
	if life.Expired {
		return IgnorePartialWrite(db.Cache.Delete(ctx, key))
	}
	err := db.SetWith(ctx, key, it, life)
	if errors.Is(err, peercache.ErrTooLarge) {
		return db.RejectTooLarge(ctx, key, err)
	}
	return err
}

// RejectTooLarge deletes a key whose new value is too large to store, because the
// old value is now stale and many clients ignore the result of a write. It
// returns the error of the deletion or, if there is none, reason.
func (db *DB) RejectTooLarge(ctx context.Context, key string, reason error) error {
	return cmp.Or(IgnorePartialWrite(db.Cache.Delete(ctx, key)), reason)
}

// SetWith writes an item with the given options. The lifetime must not have
// ended. Unlike Set, it does not delete the key if the item is too large.
func (db *DB) SetWith(ctx context.Context, key string, it Item, life Lifetime, options ...peercache.SetOption) error {
	defer db.accesses.forget(key)
	return IgnorePartialWrite(db.Cache.Set(ctx, key, it, append(options, life.option())...))
}

// SetMany is like Set for several keys with the same TTL. It returns the errors of
// the keys that failed.
func (db *DB) SetMany(ctx context.Context, items map[string]Item, ttl time.Duration) map[string]error {
	batchErr := db.Cache.SetMany(ctx, items, peercache.WithTTL(ttl))
	failed := make(map[string]error)
	for key := range items {
		db.accesses.forget(key)
		if err := IgnorePartialWrite(KeyError(batchErr, key)); errors.Is(err, peercache.ErrTooLarge) {
			failed[key] = db.RejectTooLarge(ctx, key, err)
		} else if err != nil {
			failed[key] = err
		}
	}
	return failed
}

// Add writes the items if none of their keys exists, and reports whether it did.
// The lifetime must not have ended.
//
// Add is atomic only for a single key. It writes several keys one at a time, and
// deletes them again if a later key fails.
func (db *DB) Add(ctx context.Context, items map[string]Item, life Lifetime) (bool, error) {
	// Write the keys in sorted order, so that two competing calls cannot each
	// create one key and make the other call fail.
	keys := slices.Sorted(maps.Keys(items))
	if len(keys) > 1 {
		if existing, err := db.Cache.LookupMany(ctx, keys); err != nil || len(existing) > 0 {
			return false, err
		}
	}
	versions := make([]peercache.Version, len(keys))
	for i, key := range keys {
		err := db.SetWith(ctx, key, items[key], life, peercache.IfAbsent(), peercache.ReportVersion(&versions[i]))
		if err == nil {
			continue
		}
		for j := range i {
			// Roll back the write, unless the key has been overwritten since.
			db.Cache.DeleteVersion(ctx, keys[j], versions[j])
		}
		if errors.Is(err, peercache.ErrConflict) {
			return false, nil
		}
		return false, err
	}
	return true, nil
}

// maxConflictTime limits the retries of Update. Unconditional writes do not wait for a
// turn, so a continuous stream of them can make every attempt fail.
const maxConflictTime = 10 * time.Second

// ErrContended means that Update has given up after repeated conflicts.
var ErrContended = errors.New("key is being modified by other clients; nothing was written")

// Update performs a read-modify-write of key that is atomic across the cluster.
// It reads the key, calls the decide function to choose a mutation, and applies
// the mutation with compare-and-swap. On a version conflict it retries when the
// primary gives it a turn, so decide may be called several times.
//
// Update returns the state that was passed to the last call of decide, and the
// CAS unique of the item that was written.
func (db *DB) Update(
	ctx context.Context, key string, decide func(entry *Entry) Mutation,
) (last Entry, unique uint64, err error) {
	start := time.Now()
	unlock, err := db.locks.lock(ctx, key)
	if err != nil {
		return Entry{}, 0, err
	}
	defer unlock()
	var loop turn.Loop
	for attempt := 0; ; attempt++ {
		began := time.Now()
		e, ok, err := db.Cache.LookupEntry(ctx, key)
		if err != nil {
			return Entry{}, 0, err
		}
		entry := NewEntry(e, ok)
		read := time.Since(began)
		change := decide(&entry)
		ctx := loop.Attempt(ctx, read, time.Since(began)-read)
		var newVersion peercache.Version
		options := []peercache.SetOption{
			peercache.IfVersion(entry.Version),
			peercache.ReportVersion(&newVersion),
			change.Life.option(),
			e.KeepTags(),
		}
		switch {
		case change.Action == Keep:
			return entry, 0, nil
		case change.Action == Delete || (change.Action == Replace && change.Life.Expired):
			// Delete even if no item was found, because the key may have a stale
			// fallback.
			err = db.Cache.DeleteVersion(ctx, key, entry.Version)
		case change.Action == ReplaceKeepTTL:
			options[2] = peercache.KeepTTL()
			fallthrough
		default:
			err = db.Cache.Set(ctx, key, change.Item, options...)
		}
		if !errors.Is(err, peercache.ErrConflict) {
			db.accesses.forget(key)
			unique = CASUniqueOf(&change.Item, newVersion)
			if change.Action == Replace {
				// An item that has already expired has no version, and clients treat a CAS
				// unique of 0 as "do not compare".
				unique = max(unique, 1)
			}
			return entry, unique, IgnorePartialWrite(err)
		}
		if ctx.Err() != nil {
			return entry, 0, ctx.Err()
		}
		if attempt > 1 && time.Since(start) > maxConflictTime {
			return entry, 0, ErrContended
		}
	}
}

// Remove deletes keys and returns the number of keys that had a value.
func (db *DB) Remove(ctx context.Context, keys []string) (deleted int, err error) {
	found, err := db.Cache.LookupMany(ctx, keys)
	if err != nil {
		return 0, err
	}
	// Also delete the keys that were not found. A load may be in flight for
	// such a key and would otherwise store a value after the deletion.
	if err := IgnorePartialWrite(db.Cache.Delete(ctx, keys...)); err != nil {
		return 0, err
	}
	return len(found), nil
}

// Now returns the current time, for comparison with Entry.Expires. It does not
// use the coarse clock that was passed to NewDB.
func (db *DB) Now() time.Time { return time.Now() }

// Clear deletes all keys.
func (db *DB) Clear(ctx context.Context) error { return IgnorePartialWrite(db.Cache.Clear(ctx)) }

// KeyError returns the error of one key, given the error of a batch call.
func KeyError(batchErr error, key string) error {
	if keysErr, ok := errors.AsType[*peercache.KeysError](batchErr); ok {
		return keysErr.Errs[key]
	}
	return batchErr
}

// IgnorePartialWrite returns nil if err is ErrPartialWrite, and err otherwise.
// A partial write counts as a success because the value is already readable and
// the remaining replicas receive it in the background.
//
// For a multi-key write, the result is nil if every per-key error is a partial
// write. Otherwise it is one of the other per-key errors.
func IgnorePartialWrite(err error) error {
	if keysErr, ok := errors.AsType[*peercache.KeysError](err); ok {
		for _, keyErr := range keysErr.Errs {
			if IgnorePartialWrite(keyErr) != nil {
				return keyErr
			}
		}
		return nil
	}
	if errors.Is(err, peercache.ErrPartialWrite) {
		return nil
	}
	return err
}

// OneLine returns the text of err with control characters replaced by spaces,
// truncated to 512 bytes so that it fits in a reply line.
func OneLine(err error) string {
	text := strings.Map(func(r rune) rune {
		if r < ' ' {
			return ' '
		}
		return r
	}, err.Error())
	return text[:min(len(text), 512)]
}
