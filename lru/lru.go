package lru

import (
	"time"

	"github.com/peercache/peercache/internal/state/bytestore"
)

const (
	// DefaultMaxBytes is the memory limit used when Options.MaxBytes is zero.
	// It is 64 MiB.
	DefaultMaxBytes = bytestore.DefaultMaxBytes
	// MaxKeyBytes is the maximum length of a key, 64 KiB.
	MaxKeyBytes = bytestore.MaxKeyBytes
)

// ErrTooLarge is returned when a key is longer than MaxKeyBytes or a value is
// larger than a third of the memory limit.
var ErrTooLarge error = bytestore.ErrTooLarge

// ErrClosed is returned by Set and SetTTL after Close.
var ErrClosed error = bytestore.ErrClosed

// Options configures a Store. The zero value selects the defaults.
type Options struct {
	// MaxBytes is the memory limit of the Store, including its overhead. If
	// zero, DefaultMaxBytes is used. Values below 8 KiB are raised to 8 KiB.
	MaxBytes int64
}

// A Store is an in-memory cache of byte slices with a memory limit. It is safe
// for concurrent use.
type Store struct{ entries *bytestore.Store }

// New returns an empty Store.
func New(o Options) *Store {
	return &Store{bytestore.New(bytestore.Options{MaxBytes: o.MaxBytes})}
}

// Set stores a copy of value under key. The entry does not expire, but may be
// evicted. The only possible errors are ErrTooLarge and ErrClosed.
func (s *Store) Set(key string, value []byte) error { return s.entries.Set(key, value) }

// SetTTL is like Set, but the entry expires after ttl. If ttl is zero or
// negative, the entry does not expire.
func (s *Store) SetTTL(key string, value []byte, ttl time.Duration) error {
	return s.entries.SetTTL(key, value, ttl)
}

// Get returns a copy of the value stored under key and reports whether the key
// was found. An empty value is returned as a non-nil slice.
func (s *Store) Get(key string) ([]byte, bool) { return s.entries.Get(key) }

// Append appends the value stored under key to dst. It returns the extended
// slice and reports whether the key was found. It allocates only if dst has to
// grow.
func (s *Store) Append(dst []byte, key string) ([]byte, bool) { return s.entries.Append(dst, key) }

// Delete removes the entry for key and reports whether an unexpired entry
// existed.
func (s *Store) Delete(key string) bool { return s.entries.Delete(key) }

// Len returns the number of entries, including expired entries whose memory has
// not been reclaimed yet.
func (s *Store) Len() int { return s.entries.Len() }

// Close removes all entries and returns their memory to the operating system. A
// closed Store is empty, and writes to it fail with ErrClosed. Close is
// idempotent and may be called concurrently with other methods.
//
// Calling Close is optional. The memory of an unreachable Store is freed after
// the next garbage collection, which may be minutes away in a program that
// allocates little.
func (s *Store) Close() { s.entries.Close() }

// Stats holds the statistics of a Store. The counters are cumulative since the
// Store was created.
type Stats struct {
	Entries     int64  // number of entries, as returned by Len
	Bytes       int64  // memory in use
	MaxBytes    int64  // memory limit
	Hits        uint64 // Get and Append calls that found the key
	Misses      uint64 // Get and Append calls that did not find the key
	Evictions   uint64 // entries evicted to free memory
	Expirations uint64 // expired entries that have been reclaimed
}

// Stats returns the current statistics of the Store.
func (s *Store) Stats() Stats { return Stats(s.entries.Stats()) }
