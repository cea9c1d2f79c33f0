package store

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/stats"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/bytestore"
)

// A Face is what New registers: the typed side of a space. The context of a load has the
// values of the call that began it, and nothing of its end.
type Registration struct {
	Load          func(ctx context.Context, key string) protocol.Loaded // nil: a plain store
	LoadMany      func(ctx context.Context, keys []string) map[string]protocol.Loaded
	MaxBatchKeys  int // of one call of LoadMany
	Timeout       time.Duration
	Invalidate    func(key string) // drops a near copy; called with locks held, and must not retain key
	InvalidateAll func()
	ResizeNear    func(maxBytes int64) // bounds the near copies
	NearStats     func() (entries, bytes int64)

	ReadReplicas     bool                            // Options.ReadReplicas
	Linear           bool                            // all owners answer, and never with what is old
	LoadOnQuorumLoss bool                            // the same, and the values are loaded here while this node is cut off
	StorageStats     func() bytestore.NamespaceStats // what this node holds, where that is not in the Store; nil: it is
	Cache            any                             // the *peercache.Cache[V]
	Options          any                             // peercache.Options[V], for people
	Codec            string                          // the name of the one that is used

	LoadSlots *task.Semaphore // for these calls; nil: as many as are asked for
	LoadTimes stats.Window    // durations of the latest successful loads

	Ctx   context.Context // ends when the cache is closed, or the node
	Loads task.Gate       // for Load and LoadMany; shut when the cache is closed

	memAccount // what the near copies take beside their entries
}

// StatsOf returns what this node holds of a space.
func (s *Store) StatsOf(ns *Namespace) bytestore.NamespaceStats {
	if reg := ns.Registration.Load(); reg != nil && reg.StorageStats != nil {
		return reg.StorageStats()
	}
	return s.LRU.NamespaceStats(ns.ID)
}

// forget drops the near copy of a key that is about to change. The lock of the entry is held: a
// reader that looks for the key from here on waits for the change, so that none sees the new value
// and then a copy of the old one.
func (s *Namespace) invalidateNear(key string) {
	if reg := s.Registration.Load(); reg != nil {
		reg.Invalidate(key)
	}
}

// Loader returns what makes values of the space in this process. Nil: nothing does.
func (s *Namespace) Loader() *Registration {
	if reg := s.Registration.Load(); reg != nil && reg.Load != nil && reg.Ctx.Err() == nil {
		return reg
	}
	return nil
}

// CanLoad reports whether this process can make a value of the space.
func (s *Namespace) CanLoad() bool { return s.Loader() != nil }

// ReadsReplicas reports whether all owners of a key are asked for it, not only
// the primary.
func (s *Namespace) ReadsReplicas() bool {
	reg := s.Registration.Load()
	return reg != nil && reg.ReadReplicas
}

// LoadLimit is how long callers of this process wait for a load of a space. 0: no
// limit, as nothing is known of its loader here.
func (s *Namespace) LoadTimeout() time.Duration {
	if reg := s.Registration.Load(); reg != nil {
		return reg.Timeout
	}
	return 0
}
