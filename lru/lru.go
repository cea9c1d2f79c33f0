package lru

import (
	"time"

	"github.com/peercache/peercache/internal/state/bytestore"
)

const (
	// DefaultMaxBytes is the bound of a Store when its Options name none: 64 MiB.
	DefaultMaxBytes = bytestore.DefaultMaxBytes
	// MaxKeyBytes is the greatest length of a key: 64 KiB.
	MaxKeyBytes = bytestore.MaxKeyBytes
)

// ErrTooLarge says that a key is longer than MaxKeyBytes, or that a value is larger than a third of
// the bound.
var ErrTooLarge error = bytestore.ErrTooLarge

// Options configure a Store. The zero value works.
type Options struct {
	// MaxBytes bounds the memory of the Store, with all that it takes beside keys and values. 0: the
	// default, 64 MiB. Less than 8 KiB counts as 8 KiB.
	MaxBytes int64
}

// A Store is a cache of byte strings, bounded in bytes. All methods may be called concurrently.
type Store struct{ entries *bytestore.Store }

// New returns an empty Store.
func New(o Options) *Store {
	return &Store{bytestore.New(bytestore.Options{MaxBytes: o.MaxBytes})}
}

// Set stores a copy of value under a key, for good: until it is overwritten, deleted or evicted. The
// error is ErrTooLarge or nil.
func (s *Store) Set(key string, value []byte) error { return s.entries.Set(key, value) }

// SetTTL is Set for the given time only; without end if that is not positive.
func (s *Store) SetTTL(key string, value []byte, ttl time.Duration) error {
	return s.entries.SetTTL(key, value, ttl)
}

// Get returns a copy of the value under a key, and whether there is one. An empty value is not nil.
func (s *Store) Get(key string) ([]byte, bool) { return s.entries.Get(key) }

// Append appends the value under a key to dst. It allocates only to grow dst.
func (s *Store) Append(dst []byte, key string) ([]byte, bool) { return s.entries.Append(dst, key) }

// Delete removes what is under a key and returns whether there was something.
func (s *Store) Delete(key string) bool { return s.entries.Delete(key) }

// Len returns the number of entries. An expired one counts until its room is used again.
func (s *Store) Len() int { return s.entries.Len() }

// Stats describe a Store. The counts are since New.
type Stats struct {
	Entries     int64  // as Len returns them
	Bytes       int64  // memory taken
	MaxBytes    int64  // the bound
	Hits        uint64 // of Get and Append
	Misses      uint64 // the same that found nothing
	Evictions   uint64 // entries that had to make room
	Expirations uint64 // entries that expired and whose room was used again
}

// Stats returns the present figures.
func (s *Store) Stats() Stats { return Stats(s.entries.Stats()) }
