package store

import (
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// substituteShare limits the substitutes of a cache to 1/substituteShare of the
// node's memory.
const substituteShare = 32

// Substitutes holds the values that this process has loaded in place of entries
// that it cannot use. A substitute applies to one version of an entry, so any
// change of the key invalidates it. Substitutes is safe for concurrent use.
type Substitutes struct {
	addOverhead func(bytes int64)
	entries     *bytestore.Store

	mu      sync.Mutex
	charged int64 // size that has been passed to addOverhead
}

// NewSubstitutes returns an empty Substitutes for a cache on a node with the
// given memory limit. addOverhead receives the changes in its memory use.
func NewSubstitutes(nodeMaxBytes int64, now func() time.Duration, addOverhead func(bytes int64)) *Substitutes {
	entries := bytestore.New(bytestore.Options{MaxBytes: nodeMaxBytes / substituteShare, Now: now})
	return &Substitutes{addOverhead: addOverhead, entries: entries}
}

// Get returns the substitute for the given version of key.
func (s *Substitutes) Get(key string, of version.Version) (protocol.Entry, bool) {
	value, meta, ok := s.entries.Read(s.entries.KeyOf(key), nil)
	if !ok || version.FromBytes(meta.Version.Write) != of {
		return protocol.Entry{}, false
	}
	return EntryOf(meta, value), true
}

// Put keeps e as the substitute for the given version of key, until e expires. If e is
// too large, the key is left without a substitute. An idle TTL does not apply, because the
// key's entry has its own.
func (s *Substitutes) Put(key string, of version.Version, e protocol.Entry) {
	e.Order.Write = of
	e.Expires = e.HardExpiry()
	e.Idle = 0
	e.MaxExpires = 0
	if s.entries.Put(s.entries.KeyOf(key), MetaOf(&e), storedValue(nil, &e)) != nil {
		s.entries.Delete(key)
	}
	s.charge()
}

// Delete removes the substitute for the given version of key.
func (s *Substitutes) Delete(key string, of version.Version) {
	s.entries.DeleteIf(s.entries.KeyOf(key), func(old *bytestore.Existing) bool {
		return version.FromBytes(old.Version.Write) == of
	})
	s.charge()
}

func (s *Substitutes) charge() {
	s.mu.Lock()
	grown := s.entries.Bytes() - s.charged
	s.charged += grown
	s.mu.Unlock()
	s.addOverhead(grown)
}
