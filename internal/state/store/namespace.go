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

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/bytestore"
)

const (
	minSweepThreshold  = 64          // foreign names from which on those that hold nothing are given back
	sweepInterval = time.Second // how often that is tried when there is no room
	// What a space takes by itself beside its entries, and a cache of this process
	// beside its space.
	namespaceBytes = int64(unsafe.Sizeof(Namespace{})) + 400
	registrationBytes  = 1792
)

// A Space is one cache as a node holds it, by name: it exists for the caches
// of this process and for those that only others have.
type Namespace struct {
	Name         string
	ID           uint32
	Keyspace     uint64
	Count        Counters
	Hot          HotKeyTracker
	Registration atomic.Pointer[Registration] // nil unless this process has made the cache
	Timings        atomic.Pointer[Timings]        // nil until it has made it once
	retired        atomic.Bool                  // the name was given back, see [spaces]
	memAccount                                   // what the space takes beside its entries, while it is kept
}

// Key names a key to the bytestore.Store.
func (s *Namespace) Key(key string) bytestore.Key {
	hash := ring.Hash(s.Keyspace, key)
	return bytestore.Key{Hash: hash, Namespace: s.ID, Shard: uint16(ring.ShardOfHash(hash)), Name: key}
}

// spaces are the caches of a node by name.
//
// Those that this process made stay until they are closed. A name that only peers use is given back
// when nothing is held under it. A space under way in a request, a load or a staged write must stay the one of its name,
// or two would stand for one cache: so a name that is given back fades only, which is that the
// table refers to its space weakly. A caller that asks for the name gets the same space as long as
// any goroutine has it.
//
// A space fades only while it is empty, and what fills it brings it back: 1. The sweep marks the
// space. 2. The sweep looks for what the space holds. An entry that is put between the two is
// found; a caller that puts one later finds the mark, and waits for the sweep's lock.
type namespaceTable struct {
	store *Store
	maxBytes   func() int64          // MaxBytes of the node
	addOverhead   func(bytes int64)     // told what spaces take, with no lock held
	hasLimit  func(*Namespace) bool // whether a member told a bound of it, which holds for what comes

	timings     atomic.Pointer[map[uint32]*Timings]        // of caches of this process by id; replaced with mu held, never changed
	registrations     atomic.Pointer[map[uint32]*Registration] // the same for the open caches
	keyspaces sync.Map                                 // of all spaces by id, for callers that cannot take mu

	mu      sync.RWMutex
	byName  map[string]*namespaceRef // guarded by mu
	byID    map[uint32]*namespaceRef // guarded by mu
	lastID  uint32                // guarded by mu
	numLocal     int                   // guarded by mu; of this process
	numRemote int                   // guarded by mu; others, but for those that faded
	sweepAt int                   // guarded by mu; foreign
	lastSweep   time.Duration         // guarded by mu; when no room was found last
	retiredRequests  int64                 // guarded by mu; requests for spaces that faded
}

func (s *namespaceTable) init(st *Store, o Options) {
	s.store, s.sweepAt, s.lastSweep = st, minSweepThreshold, -sweepInterval
	s.maxBytes, s.addOverhead, s.hasLimit = o.NodeMaxBytes, o.AddOverhead, o.HasLimit
	s.byName, s.byID = make(map[string]*namespaceRef), make(map[uint32]*namespaceRef)
	s.timings.Store(&map[uint32]*Timings{})
	s.registrations.Store(&map[uint32]*Registration{})
}

// foreigner returns the space of a name that peers use, and what it cost to make.
func (s *namespaceTable) getOrCreateRemote(name string) (ns *Namespace, cost int64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ns, cost = s.lookupLocked(name); ns != nil {
		return ns, cost, nil
	}
	limit := s.maxRemote()
	if now := s.store.now(); s.numRemote >= min(s.sweepAt, limit) && (s.numRemote < limit || now-s.lastSweep >= sweepInterval) {
		cost = s.sweepLocked()
		s.lastSweep = now
	}
	if s.numRemote >= limit {
		return nil, cost, fmt.Errorf("%w: cache %q: this node holds entries of %d caches that it did not make itself, and can hold no more", protocol.ErrUnavailable, name, s.numRemote)
	}
	ns, createCost := s.createLocked(name)
	return ns, cost + createCost, nil
}

// maxForeign returns the limit on caches that are not open in this process.
func (s *namespaceTable) maxRemote() int { return min(protocol.MaxRemoteNamespaces, int(s.maxBytes()/4/namespaceBytes)) }

// Sweep releases the empty caches that are not open in this process.
func (s *namespaceTable) Sweep() {
	s.mu.Lock()
	cost := s.sweepLocked()
	s.mu.Unlock()
	s.addOverhead(cost)
}

// Claim makes the space of a name one of this process, with the face that show
// returns.
func (s *namespaceTable) Register(name string, newRegistration func(*Namespace) *Registration) error {
	cost, err := s.register(name, newRegistration)
	s.addOverhead(cost)
	return err
}

func (s *namespaceTable) register(name string, newRegistration func(*Namespace) *Registration) (cost int64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ns, cost := s.lookupLocked(name)
	if ns != nil && ns.Registration.Load() != nil {
		return cost, fmt.Errorf("%w: cache %q (peercache.Existing returns it)", protocol.ErrExists, name)
	}
	if limit := min(protocol.MaxLocalNamespaces, int(s.maxBytes()/2/(namespaceBytes+registrationBytes+timingsBytes))); s.numLocal >= limit {
		return cost, fmt.Errorf("peercache: cache %q: a node with a MaxBytes of %d has at most %d caches", name, s.maxBytes(), limit)
	}
	if ns == nil {
		if s.numRemote >= s.sweepAt { // a program may give up one name after the other
			cost += s.sweepLocked()
		}
		var createCost int64
		ns, createCost = s.createLocked(name)
		cost += createCost
	}
	if ns.Timings.Load() == nil {
		cost += s.initTimingsLocked(ns)
	}
	reg := newRegistration(ns)
	reg.report = s.addOverhead
	ns.Registration.Store(reg)
	setEntry(&s.registrations, ns.ID, reg)
	s.numRemote--
	s.numLocal++
	return cost + reg.record(registrationBytes), nil
}

// measureLocked makes the Times of a space, and returns what they cost.
func (s *namespaceTable) initTimingsLocked(ns *Namespace) int64 {
	ns.Timings.Store(&Timings{addOverhead: ns.AddOverhead})
	setEntry(&s.timings, ns.ID, ns.Timings.Load())
	return ns.record(timingsBytes)
}

// setEntry sets an entry of a copy-on-write map, or deletes it if v is nil. The
// caller holds spaces.mu.
func setEntry[V any](m *atomic.Pointer[map[uint32]*V], id uint32, v *V) {
	if (*m.Load())[id] == v {
		return
	}
	next := maps.Clone(*m.Load())
	if next[id] = v; v == nil {
		delete(next, id)
	}
	m.Store(&next)
}

// Release makes a space one that only others have. Its entries stay.
func (s *namespaceTable) Unregister(ns *Namespace) {
	s.mu.Lock()
	reg := ns.Registration.Swap(nil)
	setEntry(&s.registrations, ns.ID, nil)
	s.numRemote++
	s.numLocal--
	s.mu.Unlock()
	s.addOverhead(-reg.close())
	ns.Count.NearHits.Fold()
	ns.Count.OwnHits.Fold()
}

// knownLocked returns the space of a name, which is kept then, and what that costs. Nil: there is
// none.
func (s *namespaceTable) lookupLocked(name string) (ns *Namespace, cost int64) {
	ref := s.byName[name]
	if ref == nil {
		return nil, 0
	}
	if ns = ref.get(); ns != nil {
		cost = s.retainLocked(ref, ns)
	}
	return ns, cost
}

func (s *namespaceTable) createLocked(name string) (ns *Namespace, cost int64) {
	if s.byName[name] != nil { // it is gone
		s.deleteLocked(name)
	}
	s.lastID++
	ns = &Namespace{Name: name, ID: s.lastID, Keyspace: ring.Keyspace(name)}
	s.keyspaces.Store(ns.ID, ns.Keyspace)
	ns.report = s.addOverhead
	ns.Count.NearHits.OnAlloc, ns.Count.OwnHits.OnAlloc = ns.AddOverhead, ns.AddOverhead
	ref := &namespaceRef{strong: ns, id: ns.ID}
	s.byName[name], s.byID[ns.ID] = ref, ref
	s.numRemote++
	return ns, ns.record(namespaceBytes + int64(len(name)))
}

// forgetLocked removes the slot of a space that is gone.
func (s *namespaceTable) deleteLocked(name string) {
	ref := s.byName[name]
	delete(s.byName, name)
	delete(s.byID, ref.id)
	s.keyspaces.Delete(ref.id)
	s.store.LRU.RemoveNamespace(ref.id)
}

// keyspace returns that of a space which is in use. It takes no lock.
func (s *namespaceTable) keyspace(id uint32) uint64 {
	found, _ := s.keyspaces.Load(id)
	keyspace, _ := found.(uint64)
	return keyspace
}

// filled is called after something was put into a space.
func (s *namespaceTable) retain(ns *Namespace) {
	if !ns.retired.Load() {
		return
	}
	s.mu.Lock()
	cost := s.retainLocked(s.byName[ns.Name], ns) // the slot is that of this space, which lives
	s.mu.Unlock()
	s.addOverhead(cost)
}

// keepLocked keeps a space that may have faded, and returns what that costs.
func (s *namespaceTable) retainLocked(ref *namespaceRef, ns *Namespace) int64 {
	if ref.strong != nil {
		return 0
	}
	ref.strong, ref.retired = ns, weak.Pointer[Namespace]{}
	ns.retired.Store(false)
	s.numRemote++
	setEntry(&s.timings, ns.ID, ns.Timings.Load())
	return ns.reopen()
}

// sweepLocked lets the spaces fade that peers named and that hold nothing, and
// returns what that costs, less than nothing.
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
		if cleared[ns.ID] != nil || s.store.LRU.NamespaceStats(ns.ID).Entries > 0 || s.hasLimit(ns) {
			ns.retired.Store(false)
			continue
		}
		ref.strong, ref.retired = nil, weak.Make(ns)
		setEntry(&s.timings, ns.ID, nil)
		cost -= ns.close()
		s.retiredRequests += ns.Count.ServerRequests.Swap(0)
		s.numRemote--
	}
	s.sweepAt = max(minSweepThreshold, 2*s.numRemote)
	return cost
}

// All lists the spaces that have not faded.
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

// Faces lists what this process shows of the caches that it has made.
func (s *namespaceTable) Registrations() (regs []*Registration) {
	for _, ns := range s.All() {
		if reg := ns.Registration.Load(); reg != nil {
			regs = append(regs, reg)
		}
	}
	return regs
}

// Requests returns how many requests of peers for keys there were.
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

// A spaceSlot refers to a space, weakly when it has faded.
type namespaceRef struct {
	id    uint32
	strong  *Namespace
	retired weak.Pointer[Namespace]
}

// get returns the space, nil if it is gone.
func (s *namespaceRef) get() *Namespace {
	if s.strong != nil {
		return s.strong
	}
	return s.retired.Value()
}

// Space returns the space of a name for a peer, making it if need be.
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

var errConsistencyMismatch = errors.New("peercache: the cache is Linearizable, and not where it is used (Options.Consistency, Config.Consensus)")

// SpaceAsked is Space for what another member's caller reads or writes. It fails when the cache is linearizable: what
// the caller gets by this way is another cache.
func (s *Store) NamespaceForRequest(name string) (*Namespace, error) {
	ns, err := s.Namespace(name)
	if err == nil && s.IsLinear(ns) {
		return nil, errConsistencyMismatch
	}
	return ns, err
}

// IsLinear reports whether a cache is linearizable: here, or on another member if this process has not made it.
func (s *Store) IsLinear(ns *Namespace) bool {
	if reg := ns.Registration.Load(); reg != nil {
		return reg.Linear
	}
	return s.isLinearOnPeer(ns.Name)
}

// IsLinearName is like IsLinear for a cache that may have no Space on this node.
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

// SpaceOf returns the space of an entry or a floor, which keep it. Nil: what it was
// read from is gone by now.
func (s *Store) NamespaceByID(id uint32) *Namespace {
	s.Namespaces.mu.RLock()
	defer s.Namespaces.mu.RUnlock()
	if ref := s.Namespaces.byID[id]; ref != nil {
		return ref.get()
	}
	return nil
}

// Known is [store.space] for a name that is a part of a request. Nil: there is
// none.
func (s *Store) LookupNamespace(name []byte) *Namespace {
	s.Namespaces.mu.RLock()
	defer s.Namespaces.mu.RUnlock()
	if ref := s.Namespaces.byName[string(name)]; ref != nil {
		return ref.get()
	}
	return nil
}
