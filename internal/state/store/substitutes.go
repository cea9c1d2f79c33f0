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

// The bytestore namespaces that a Substitutes uses.
const (
	substituteValues   = 0
	substituteReplaced = 1
)

// Substitutes holds the values that this process has loaded in place of entries
// that it cannot use. A substitute applies to one version of an entry, so any
// change of the key invalidates it. Substitutes is safe for concurrent use.
type Substitutes struct {
	now         func() time.Duration
	addOverhead func(bytes int64)
	entries     *bytestore.Store

	mu      sync.Mutex
	charged int64 // size that has been passed to addOverhead
}

// NewSubstitutes returns an empty Substitutes for a cache on a node with the
// given memory limit. addOverhead receives the changes in its memory use.
func NewSubstitutes(nodeMaxBytes int64, now func() time.Duration, addOverhead func(bytes int64)) *Substitutes {
	entries := bytestore.New(bytestore.Options{MaxBytes: nodeMaxBytes / substituteShare, Now: now})
	return &Substitutes{now: now, addOverhead: addOverhead, entries: entries}
}

// Get returns the substitute for the given version of key.
func (s *Substitutes) Get(key string, of version.Version) (protocol.Entry, bool) {
	value, meta, ok := s.entries.Read(s.key(substituteValues, key), nil)
	if !ok || version.FromBytes(meta.Version.Write) != of {
		return protocol.Entry{}, false
	}
	return EntryOf(meta, value), true
}

// Put keeps e as the substitute for the given version of key. It does nothing if
// e is too large.
func (s *Substitutes) Put(key string, of version.Version, e protocol.Entry, lifetime time.Duration) {
	e.Order.Write, e.Expires = of, s.now()+lifetime
	e.Idle, e.MaxExpires = 0, 0 // Reads must not extend the lifetime.
	_ = s.entries.Put(s.key(substituteValues, key), MetaOf(&e), storedValue(&e))
	s.charge()
}

// MayReplace reports whether this process may replace the entry of key. It
// returns true at most once per interval for each key.
func (s *Substitutes) MayReplace(key string, interval time.Duration) bool {
	k, meta := s.key(substituteReplaced, key), bytestore.Meta{Expires: s.now() + interval}
	action, _ := s.entries.Apply(&k, &meta, nil, func(old bytestore.Existing) bytestore.Action {
		if old.Exists && !old.Expired {
			return bytestore.Keep
		}
		return bytestore.Put
	})
	s.charge()
	return action == bytestore.Put
}

func (s *Substitutes) key(namespace uint32, name string) bytestore.Key {
	k := s.entries.KeyOf(name)
	k.Namespace = namespace
	return k
}

func (s *Substitutes) charge() {
	s.mu.Lock()
	grown := s.entries.Bytes() - s.charged
	s.charged += grown
	s.mu.Unlock()
	s.addOverhead(grown)
}
