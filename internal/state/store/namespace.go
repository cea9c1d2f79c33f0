package store

import (
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"
	"weak"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/stats"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/bytestore"
)

const (
	// minSweepThreshold is the minimum number of remote-only namespaces (caches
	// that only peers have opened) at which the table is swept for empty
	// namespaces.
	minSweepThreshold = 64
	// sweepInterval is the minimum time between sweeps while the namespace
	// table is full.
	sweepInterval = time.Second
	// namespaceBytes and registrationBytes estimate the fixed memory overhead
	// of a Namespace and of a Registration.
	namespaceBytes    = int64(unsafe.Sizeof(Namespace{})) + 500
	registrationBytes = 1792
)

// A Namespace is the untyped storage of one named cache on a node. A node has a
// Namespace for each cache that is open in this process, and for each
// remote-only cache, which only peers have opened.
type Namespace struct {
	Name     string
	ID       uint32
	Keyspace uint64
	Count    Counters
	Hot      HotKeyTracker
	// EarlyEvictions, AgeAtEviction and memAccount are pointers, so that eviction can
	// reach them without a lock.
	EarlyEvictions *EarlyEvictions
	AgeAtEviction  *stats.Recorder
	// NextProbe is the elapsed time from which a caller that has a fallback may retry a
	// load that has hung. It is 0 if a load has succeeded since.
	NextProbe atomic.Int64
	// These throttles limit the warnings about stale values and uncached loads.
	StaleWarning, UncachedWarning clock.Throttle
	// Registration is nil unless the cache is open in this process.
	Registration atomic.Pointer[Registration]
	// Timings is nil until the cache is first opened in this process.
	Timings atomic.Pointer[Timings]
	// hasWrites is set once a written value, as opposed to a loaded value, has been stored.
	hasWrites atomic.Bool
	// mayHaveSkipped is set once a shard transfer has been allowed to skip loaded values.
	mayHaveSkipped atomic.Bool
	// retired is set when a sweep finds the namespace empty and unused, which
	// allows it to be garbage collected. See namespaceTable.
	retired atomic.Bool
	// The account tracks the namespace's memory overhead. It is closed while
	// the namespace is retired.
	*memAccount
}

// Key returns the bytestore key for a key in this namespace.
func (s *Namespace) Key(key string) bytestore.Key {
	hash := ring.Hash(s.Keyspace, key)
	return bytestore.Key{Hash: hash, Namespace: s.ID, Shard: uint16(ring.ShardOfHash(hash)), Name: key}
}

// A namespaceTable maps cache names and IDs to the namespaces of a node.
//
// The namespace of an open cache stays in the table until the cache is closed.
// A remote-only namespace is released once it is empty. However, a request, a
// load or a prepared write may still refer to the namespace, and a cache must
// never have two namespaces. A released namespace is therefore only retired,
// which means that the table holds a weak pointer to it. Lookups return the
// same Namespace as long as any goroutine references it.
//
// Storing an entry in a retired namespace reactivates it. To avoid retiring a
// namespace during a concurrent write, a sweep works in two steps:
//
//  1. It sets the namespace's retired flag.
//  2. It checks whether the namespace is empty.
//
// An entry stored before step 2 is found by the check. A writer that stores an
// entry later sees the flag, waits for the sweep to release the lock, and
// reactivates the namespace.
type namespaceTable struct {
	store       *Store
	nodeLimit   func() protocol.MemoryLimit // see Options.NodeLimit
	addOverhead func(bytes int64)           // see Options.AddOverhead

	// registrations holds the registrations of the open caches, by namespace
	// ID. The map is copied on write while mu is held.
	registrations atomic.Pointer[map[uint32]*Registration]
	// identities maps each namespace ID to its *identity, for callers that cannot
	// acquire mu.
	identities sync.Map
	// overheadFull is set by Memory while the overhead must not grow; see maxOverhead.
	overheadFull atomic.Bool
	// unreported is the overhead that evictions have recorded while locks were held, and
	// that has not been passed to addOverhead yet.
	unreported atomic.Int64

	// mu guards the fields below.
	mu              sync.RWMutex
	byName          map[string]*namespaceRef
	byID            map[uint32]*namespaceRef
	lastID          uint32        // most recently assigned namespace ID
	numLocal        int           // number of open caches
	numRemote       int           // remote-only namespaces not retired
	sweepAt         int           // numRemote that triggers a sweep
	lastSweep       time.Duration // time of the last sweep for a peer
	retiredRequests int64         // peer requests to retired namespaces
}

func (s *namespaceTable) init(st *Store, o Options) {
	s.store = st
	s.sweepAt = minSweepThreshold
	s.lastSweep = -sweepInterval
	s.nodeLimit = o.NodeLimit
	s.addOverhead = o.AddOverhead
	s.byName = make(map[string]*namespaceRef)
	s.byID = make(map[uint32]*namespaceRef)
	s.registrations.Store(&map[uint32]*Registration{})
}

// getOrCreateRemote returns the namespace for a cache name received from a
// peer, creating it if necessary. It also returns the change in memory
// overhead, which the caller must report even on error.
func (s *namespaceTable) getOrCreateRemote(name string) (ns *Namespace, cost int64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ns, cost = s.lookupLocked(name)
	if ns != nil {
		return ns, cost, nil
	}
	limit := s.maxRemote()
	now := s.store.now()
	sweepAllowed := s.numRemote < limit || now-s.lastSweep >= sweepInterval
	if s.numRemote >= min(s.sweepAt, limit) && sweepAllowed {
		cost = s.sweepLocked()
		s.lastSweep = now
	}
	if s.numRemote >= limit {
		return nil, cost, fmt.Errorf(
			"%w: cache %q: node has reached its limit of %d remote-only caches",
			protocol.ErrUnavailable, name, s.numRemote)
	}
	ns, createCost := s.createLocked(name)
	return ns, cost + createCost, nil
}

// maxRemote returns the limit on the number of remote-only namespaces.
func (s *namespaceTable) maxRemote() int {
	return min(protocol.MaxRemoteNamespaces, int(s.nodeLimit().Bytes/4/(namespaceBytes+protocol.MaxCacheName)))
}

// Sweep retires the empty namespaces whose caches are not open in this process.
func (s *namespaceTable) Sweep() {
	s.mu.Lock()
	cost := s.sweepLocked()
	s.mu.Unlock()
	s.addOverhead(cost)
}

// Register opens the named cache in this process, using the Registration
// returned by newRegistration. It returns an error if the cache is already open
// or if too many caches are open.
func (s *namespaceTable) Register(name string, newRegistration func(*Namespace) *Registration) error {
	cost, err := s.register(name, newRegistration)
	s.addOverhead(cost)
	return err
}

func (s *namespaceTable) register(
	name string, newRegistration func(*Namespace) *Registration,
) (cost int64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ns, cost := s.lookupLocked(name)
	if ns != nil && ns.Registration.Load() != nil {
		return cost, fmt.Errorf("%w: cache %q (use peercache.LookupCache to get it)",
			protocol.ErrExists, name)
	}
	const cacheBytes = namespaceBytes + registrationBytes + timingsBytes
	limit := min(protocol.MaxLocalNamespaces, int(s.nodeLimit().Bytes/2/cacheBytes))
	if s.numLocal >= limit {
		return cost, fmt.Errorf("peercache: cache %q: a node with a MaxBytes of %v can open at most %d caches",
			name, s.nodeLimit(), limit)
	}
	if ns == nil {
		// Sweep for empty namespaces when a cache is opened locally, and not
		// only on requests from peers. A program may open and close any number
		// of differently named caches.
		if s.numRemote >= s.sweepAt {
			cost += s.sweepLocked()
		}
		var createCost int64
		ns, createCost = s.createLocked(name)
		cost += createCost
	}
	if ns.Timings.Load() == nil {
		ns.Timings.Store(&Timings{frozen: &s.overheadFull, addOverhead: ns.AddOverhead})
		cost += ns.record(timingsBytes)
	}
	reg := newRegistration(ns)
	reg.report = s.addOverhead
	ns.Registration.Store(reg)
	setEntry(&s.registrations, ns.ID, reg)
	s.numRemote--
	s.numLocal++
	return cost + reg.record(registrationBytes), nil
}

// setEntry sets an entry of a copy-on-write map, or deletes the entry if v is
// nil. The caller must hold namespaceTable.mu.
func setEntry[V any](m *atomic.Pointer[map[uint32]*V], id uint32, v *V) {
	if (*m.Load())[id] == v {
		return
	}
	next := maps.Clone(*m.Load())
	next[id] = v
	if v == nil {
		delete(next, id)
	}
	m.Store(&next)
}

// Unregister removes the registration of ns, which makes the namespace
// remote-only. Its entries remain in the store.
func (s *namespaceTable) Unregister(ns *Namespace) {
	s.mu.Lock()
	reg := ns.Registration.Swap(nil)
	setEntry(&s.registrations, ns.ID, nil)
	s.numRemote++
	s.numLocal--
	s.mu.Unlock()
	s.addOverhead(-reg.close())
	ns.Count.NearHits.Fold()
	ns.Count.NearNegative.Fold()
	ns.Count.NearMissing.Fold()
	ns.Count.LocalHits.Fold()
}

// lookupLocked returns the namespace with the given name, or nil if there is
// none. It reactivates a retired namespace and returns the added memory
// overhead.
func (s *namespaceTable) lookupLocked(name string) (ns *Namespace, cost int64) {
	ref := s.byName[name]
	if ref == nil {
		return nil, 0
	}
	ns = ref.get()
	if ns != nil {
		cost = s.retainLocked(ref, ns)
	}
	return ns, cost
}

func (s *namespaceTable) createLocked(name string) (ns *Namespace, cost int64) {
	// The previous namespace with this name has been garbage collected.
	if s.byName[name] != nil {
		s.deleteLocked(name)
	}
	s.lastID++
	ns = &Namespace{
		Name: name, ID: s.lastID, Keyspace: ring.Keyspace(name),
		EarlyEvictions: new(EarlyEvictions), AgeAtEviction: new(stats.Recorder),
		memAccount: &memAccount{report: s.addOverhead},
	}
	s.identities.Store(ns.ID, &identity{name, ns.Keyspace, ns.EarlyEvictions, ns.AgeAtEviction, ns.memAccount})
	ns.Count.NearNegative.OnAlloc = ns.AddOverhead
	ns.Count.NearMissing.OnAlloc = ns.AddOverhead
	ns.Count.NearHits.OnAlloc = ns.AddOverhead
	ns.Count.LocalHits.OnAlloc = ns.AddOverhead
	ref := &namespaceRef{strong: ns, id: ns.ID}
	s.byName[name] = ref
	s.byID[ns.ID] = ref
	s.numRemote++
	return ns, ns.record(namespaceBytes + int64(len(name)))
}

// deleteLocked removes a garbage-collected namespace from the table.
func (s *namespaceTable) deleteLocked(name string) {
	ref := s.byName[name]
	delete(s.byName, name)
	delete(s.byID, ref.id)
	s.identities.Delete(ref.id)
	s.store.Entries.RemoveNamespace(ref.id)
}

// An identity holds the name, keyspace and eviction statistics of a namespace,
// without keeping the namespace alive.
type identity struct {
	name     string
	keyspace uint64
	early    *EarlyEvictions
	ages     *stats.Recorder
	account  *memAccount
}

// identity returns the identity of the namespace with the given ID, which must
// be in use. It takes no lock.
func (s *namespaceTable) identity(id uint32) identity {
	if found, ok := s.identities.Load(id); ok {
		return *found.(*identity)
	}
	return identity{}
}

// recordEviction records the age of an evicted entry. It may be called with locks held.
func (s *namespaceTable) recordEviction(ns identity, age time.Duration) {
	if s.overheadFull.Load() {
		return
	}
	if allocated := ns.ages.Add(age, 1); allocated != 0 {
		s.unreported.Add(ns.account.record(allocated))
	}
}

// reportEvictions reports the memory that recordEviction has allocated. The caller must
// not hold any lock.
func (s *namespaceTable) reportEvictions() {
	if s.unreported.Load() != 0 {
		s.addOverhead(s.unreported.Swap(0))
	}
}

// retain reactivates ns if a sweep has retired it, so that ns cannot be garbage
// collected. It must be called after an entry or a clear watermark is stored in
// ns.
func (s *namespaceTable) retain(ns *Namespace) {
	if !ns.retired.Load() {
		return
	}
	s.mu.Lock()
	// The caller's reference has kept ns from being garbage collected, so the
	// table still maps the name to ns.
	cost := s.retainLocked(s.byName[ns.Name], ns)
	s.mu.Unlock()
	s.addOverhead(cost)
}

// retainLocked reactivates ns if it is retired, and returns the added memory
// overhead.
func (s *namespaceTable) retainLocked(ref *namespaceRef, ns *Namespace) int64 {
	if ref.strong != nil {
		return 0
	}
	ref.strong = ns
	ref.retired = weak.Pointer[Namespace]{}
	ns.retired.Store(false)
	s.numRemote++
	return ns.reopen()
}

// sweepLocked retires the empty namespaces whose caches are not open in this
// process, so that they can be garbage collected. It returns the change in
// memory overhead, which is zero or negative.
func (s *namespaceTable) sweepLocked() (cost int64) {
	var marked []*namespaceRef
	for name, ref := range s.byName {
		if ns := ref.strong; ns != nil && ns.Registration.Load() == nil {
			ns.retired.Store(true)
			marked = append(marked, ref)
		} else if ref.get() == nil {
			s.deleteLocked(name)
		}
	}
	cleared := s.store.clears.caches()
	for _, ref := range marked {
		ns := ref.strong
		if cleared[ns.ID] != nil || s.store.Entries.NamespaceStats(ns.ID).Entries > 0 || s.store.observer.HasLimit(ns) {
			ns.retired.Store(false)
			continue
		}
		ref.strong = nil
		ref.retired = weak.Make(ns)
		cost -= ns.close()
		s.retiredRequests += ns.Count.ServerRequests.Swap(0)
		s.numRemote--
	}
	s.sweepAt = max(minSweepThreshold, 2*s.numRemote)
	return cost
}

// All returns all namespaces that are not retired.
func (s *namespaceTable) All() []*Namespace {
	s.mu.RLock()
	defer s.mu.RUnlock()
	all := make([]*Namespace, 0, len(s.byName))
	for _, ref := range s.byName {
		if ref.strong != nil {
			all = append(all, ref.strong)
		}
	}
	return all
}

// Registrations returns the registrations of all caches that are open in this
// process.
func (s *namespaceTable) Registrations() (regs []*Registration) {
	for _, ns := range s.All() {
		if reg := ns.Registration.Load(); reg != nil {
			regs = append(regs, reg)
		}
	}
	return regs
}

// Requests returns the total number of key requests received from peers, across
// all namespaces.
func (s *namespaceTable) Requests() int64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	requests := s.retiredRequests
	for _, ref := range s.byName {
		if ref.strong != nil {
			requests += ref.strong.Count.ServerRequests.Load()
		}
	}
	return requests
}

// A namespaceRef points to a Namespace. The pointer is weak while the namespace
// is retired.
type namespaceRef struct {
	id      uint32
	strong  *Namespace
	retired weak.Pointer[Namespace]
}

// get returns the namespace, or nil if it has been garbage collected.
func (s *namespaceRef) get() *Namespace {
	if s.strong != nil {
		return s.strong
	}
	return s.retired.Value()
}

// Namespace returns the namespace with the given name, creating a remote-only
// namespace if necessary.
func (s *Store) Namespace(name string) (*Namespace, error) {
	s.Namespaces.mu.RLock()
	ref := s.Namespaces.byName[name]
	if ref != nil && ref.strong != nil {
		defer s.Namespaces.mu.RUnlock()
		return ref.strong, nil
	}
	s.Namespaces.mu.RUnlock()
	ns, cost, err := s.Namespaces.getOrCreateRemote(name)
	s.Namespaces.addOverhead(cost)
	return ns, err
}

// HasStats reports whether a cache appears in the statistics of this node. A remote-only
// cache appears from its first entry on. If it has evicted or expired entries, it remains
// when it is empty, so that these counters can be read until its namespace is retired.
func (s *Store) HasStats(ns *Namespace) bool {
	if ns.Registration.Load() != nil {
		return true
	}
	stored := s.StatsOf(ns)
	return stored.Entries > 0 || stored.Evictions > 0 || stored.Expirations > 0
}

var errConsistencyMismatch = errors.New("peercache: consistency mismatch: " +
	"cache is Linearizable on the owner and Available on the caller " +
	"(check Options.Consistency and Config.Consensus)")

// NamespaceForRequest is like Namespace, but is used to serve a peer's read or
// write of an Available cache. It returns an error if the cache is
// Linearizable, because the request would bypass the Raft log and access
// different data.
func (s *Store) NamespaceForRequest(name string) (*Namespace, error) {
	ns, err := s.Namespace(name)
	if err == nil && s.IsLinear(ns) {
		return nil, errConsistencyMismatch
	}
	return ns, err
}

// IsLinear reports whether a cache is Linearizable. Reports from other members
// take precedence over an Available cache in this process.
func (s *Store) IsLinear(ns *Namespace) bool {
	if reg := ns.Registration.Load(); reg != nil {
		return reg.Linear || (reg.Mismatched.Load() && s.isLinearOnPeer(ns.Name))
	}
	return s.isLinearOnPeer(ns.Name)
}

// IsLinearName is like IsLinear, but takes the name of a cache that may have no
// Namespace on this node.
func (s *Store) IsLinearName(name string) bool {
	if ns := s.LookupNamespace([]byte(name)); ns != nil {
		return s.IsLinear(ns)
	}
	return s.isLinearOnPeer(name)
}

func (s *Store) isLinearOnPeer(name string) bool {
	others := s.PeerLinearCaches.Load()
	return others != nil && (*others)[name] > s.now()
}

// NamespaceByID returns the namespace with the given ID, which usually comes
// from an entry or a watermark. It returns nil if the namespace has since been
// emptied and garbage collected.
func (s *Store) NamespaceByID(id uint32) *Namespace {
	s.Namespaces.mu.RLock()
	defer s.Namespaces.mu.RUnlock()
	if ref := s.Namespaces.byID[id]; ref != nil {
		return ref.get()
	}
	return nil
}

// LookupNamespace returns the namespace with the given name, or nil if there is
// none. It takes a byte slice so that callers can pass part of a request
// without allocating.
func (s *Store) LookupNamespace(name []byte) *Namespace {
	s.Namespaces.mu.RLock()
	defer s.Namespaces.mu.RUnlock()
	if ref := s.Namespaces.byName[string(name)]; ref != nil {
		return ref.get()
	}
	return nil
}
