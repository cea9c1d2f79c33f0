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
	sweepFrom  = 64          // foreign names from which on those that hold nothing are given back
	sweepAgain = time.Second // how often that is tried when there is no room
	// What a space takes by itself beside its entries, and a cache of this process
	// beside its space.
	spaceBytes = int64(unsafe.Sizeof(Namespace{})) + 400
	faceBytes  = 1792
)

// A Space is one cache as a node holds it, by name: it exists for the caches
// of this process and for those that only others have.
type Namespace struct {
	Name         string
	ID           uint32
	Keyspace     uint64
	Count        Counters
	Hot          Hot
	Registration atomic.Pointer[Registration] // nil unless this process has made the cache
	Times        atomic.Pointer[Times]        // nil until it has made it once
	faded        atomic.Bool                  // the name was given back, see [spaces]
	account                                   // what the space takes beside its entries, while it is kept
}

// Key names a key to the bytestore.Store.
func (s *Namespace) Key(key string) bytestore.Key {
	hash := ring.Hash(s.Keyspace, key)
	return bytestore.Key{Hash: hash, Space: s.ID, Shard: uint16(ring.ShardOfHash(hash)), Name: key}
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
type spaces struct {
	store *Store
	max   func() int64          // MaxBytes of the node
	pay   func(bytes int64)     // told what spaces take, with no lock held
	told  func(*Namespace) bool // whether a member told a bound of it, which holds for what comes

	times     atomic.Pointer[map[uint32]*Times]        // of caches of this process by id; replaced with mu held, never changed
	faces     atomic.Pointer[map[uint32]*Registration] // the same for the open caches
	keyspaces sync.Map                                 // of all spaces by id, for callers that cannot take mu

	mu      sync.RWMutex
	byName  map[string]*spaceSlot // guarded by mu
	byID    map[uint32]*spaceSlot // guarded by mu
	lastID  uint32                // guarded by mu
	own     int                   // guarded by mu; of this process
	foreign int                   // guarded by mu; others, but for those that faded
	sweepAt int                   // guarded by mu; foreign
	swept   time.Duration         // guarded by mu; when no room was found last
	served  int64                 // guarded by mu; requests for spaces that faded
}

func (s *spaces) init(st *Store, o Options) {
	s.store, s.sweepAt, s.swept = st, sweepFrom, -sweepAgain
	s.max, s.pay, s.told = o.Most, o.Spend, o.Told
	s.byName, s.byID = make(map[string]*spaceSlot), make(map[uint32]*spaceSlot)
	s.times.Store(&map[uint32]*Times{})
	s.faces.Store(&map[uint32]*Registration{})
}

// foreigner returns the space of a name that peers use, and what it cost to make.
func (s *spaces) foreigner(name string) (ns *Namespace, cost int64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ns, cost = s.knownLocked(name); ns != nil {
		return ns, cost, nil
	}
	most := s.maxForeign()
	if now := s.store.now(); s.foreign >= min(s.sweepAt, most) && (s.foreign < most || now-s.swept >= sweepAgain) {
		cost = s.sweepLocked()
		s.swept = now
	}
	if s.foreign >= most {
		return nil, cost, fmt.Errorf("%w: cache %q: this node holds entries of %d caches that it did not make itself, and can hold no more", protocol.ErrUnavailable, name, s.foreign)
	}
	ns, made := s.makeLocked(name)
	return ns, cost + made, nil
}

// maxForeign returns the limit on caches that are not open in this process.
func (s *spaces) maxForeign() int { return min(protocol.MaxForeignSpaces, int(s.max()/4/spaceBytes)) }

// Sweep releases the empty caches that are not open in this process.
func (s *spaces) Sweep() {
	s.mu.Lock()
	cost := s.sweepLocked()
	s.mu.Unlock()
	s.pay(cost)
}

// Claim makes the space of a name one of this process, with the face that show
// returns.
func (s *spaces) Claim(name string, show func(*Namespace) *Registration) error {
	cost, err := s.claimed(name, show)
	s.pay(cost)
	return err
}

func (s *spaces) claimed(name string, show func(*Namespace) *Registration) (cost int64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	ns, cost := s.knownLocked(name)
	if ns != nil && ns.Registration.Load() != nil {
		return cost, fmt.Errorf("%w: cache %q (peercache.Existing returns it)", protocol.ErrExists, name)
	}
	if most := min(protocol.MaxOwnSpaces, int(s.max()/2/(spaceBytes+faceBytes+timesBytes))); s.own >= most {
		return cost, fmt.Errorf("peercache: cache %q: a node with a MaxBytes of %d has at most %d caches", name, s.max(), most)
	}
	if ns == nil {
		if s.foreign >= s.sweepAt { // a program may give up one name after the other
			cost += s.sweepLocked()
		}
		var made int64
		ns, made = s.makeLocked(name)
		cost += made
	}
	if ns.Times.Load() == nil {
		cost += s.measureLocked(ns)
	}
	f := show(ns)
	f.pay = s.pay
	ns.Registration.Store(f)
	setEntry(&s.faces, ns.ID, f)
	s.foreign--
	s.own++
	return cost + f.charge(faceBytes), nil
}

// measureLocked makes the Times of a space, and returns what they cost.
func (s *spaces) measureLocked(ns *Namespace) int64 {
	ns.Times.Store(&Times{spend: ns.Spend})
	setEntry(&s.times, ns.ID, ns.Times.Load())
	return ns.charge(timesBytes)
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
func (s *spaces) Release(ns *Namespace) {
	s.mu.Lock()
	f := ns.Registration.Swap(nil)
	setEntry(&s.faces, ns.ID, nil)
	s.foreign++
	s.own--
	s.mu.Unlock()
	s.pay(-f.close())
	ns.Count.NearHits.Fold()
	ns.Count.OwnHits.Fold()
}

// knownLocked returns the space of a name, which is kept then, and what that costs. Nil: there is
// none.
func (s *spaces) knownLocked(name string) (ns *Namespace, cost int64) {
	slot := s.byName[name]
	if slot == nil {
		return nil, 0
	}
	if ns = slot.get(); ns != nil {
		cost = s.keepLocked(slot, ns)
	}
	return ns, cost
}

func (s *spaces) makeLocked(name string) (ns *Namespace, cost int64) {
	if s.byName[name] != nil { // it is gone
		s.forgetLocked(name)
	}
	s.lastID++
	ns = &Namespace{Name: name, ID: s.lastID, Keyspace: ring.Keyspace(name)}
	s.keyspaces.Store(ns.ID, ns.Keyspace)
	ns.pay = s.pay
	ns.Count.NearHits.Spend, ns.Count.OwnHits.Spend = ns.Spend, ns.Spend
	slot := &spaceSlot{kept: ns, id: ns.ID}
	s.byName[name], s.byID[ns.ID] = slot, slot
	s.foreign++
	return ns, ns.charge(spaceBytes + int64(len(name)))
}

// forgetLocked removes the slot of a space that is gone.
func (s *spaces) forgetLocked(name string) {
	slot := s.byName[name]
	delete(s.byName, name)
	delete(s.byID, slot.id)
	s.keyspaces.Delete(slot.id)
	s.store.LRU.ForgetSpace(slot.id)
}

// keyspace returns that of a space which is in use. It takes no lock.
func (s *spaces) keyspace(id uint32) uint64 {
	found, _ := s.keyspaces.Load(id)
	keyspace, _ := found.(uint64)
	return keyspace
}

// filled is called after something was put into a space.
func (s *spaces) filled(ns *Namespace) {
	if !ns.faded.Load() {
		return
	}
	s.mu.Lock()
	cost := s.keepLocked(s.byName[ns.Name], ns) // the slot is that of this space, which lives
	s.mu.Unlock()
	s.pay(cost)
}

// keepLocked keeps a space that may have faded, and returns what that costs.
func (s *spaces) keepLocked(slot *spaceSlot, ns *Namespace) int64 {
	if slot.kept != nil {
		return 0
	}
	slot.kept, slot.faded = ns, weak.Pointer[Namespace]{}
	ns.faded.Store(false)
	s.foreign++
	setEntry(&s.times, ns.ID, ns.Times.Load())
	return ns.reopen()
}

// sweepLocked lets the spaces fade that peers named and that hold nothing, and
// returns what that costs, less than nothing.
func (s *spaces) sweepLocked() (cost int64) {
	var marked []*spaceSlot
	for name, slot := range s.byName {
		if ns := slot.kept; ns != nil && ns.Registration.Load() == nil {
			ns.faded.Store(true)
			marked = append(marked, slot)
		} else if slot.get() == nil {
			s.forgetLocked(name)
		}
	}
	cleared := s.store.clears.caches()
	for _, slot := range marked {
		ns := slot.kept
		if cleared[ns.ID] != nil || s.store.LRU.SpaceStats(ns.ID).Entries > 0 || s.told(ns) {
			ns.faded.Store(false)
			continue
		}
		slot.kept, slot.faded = nil, weak.Make(ns)
		setEntry(&s.times, ns.ID, nil)
		cost -= ns.close()
		s.served += ns.Count.ServerRequests.Swap(0)
		s.foreign--
	}
	s.sweepAt = max(sweepFrom, 2*s.foreign)
	return cost
}

// All lists the spaces that have not faded.
func (s *spaces) All() []*Namespace {
	s.mu.RLock()
	defer s.mu.RUnlock()
	all := make([]*Namespace, 0, len(s.byName))
	for _, slot := range s.byName {
		if slot.kept != nil {
			all = append(all, slot.kept)
		}
	}
	return all
}

// Faces lists what this process shows of the caches that it has made.
func (s *spaces) Faces() (faces []*Registration) {
	for _, ns := range s.All() {
		if f := ns.Registration.Load(); f != nil {
			faces = append(faces, f)
		}
	}
	return faces
}

// Requests returns how many requests of peers for keys there were.
func (s *spaces) Requests() int64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	requests := s.served
	for _, slot := range s.byName {
		if slot.kept != nil {
			requests += slot.kept.Count.ServerRequests.Load()
		}
	}
	return requests
}

// A spaceSlot refers to a space, weakly when it has faded.
type spaceSlot struct {
	id    uint32
	kept  *Namespace
	faded weak.Pointer[Namespace]
}

// get returns the space, nil if it is gone.
func (s *spaceSlot) get() *Namespace {
	if s.kept != nil {
		return s.kept
	}
	return s.faded.Value()
}

// Space returns the space of a name for a peer, making it if need be.
func (s *Store) Space(name string) (*Namespace, error) {
	s.Spaces.mu.RLock()
	slot := s.Spaces.byName[name]
	if slot != nil && slot.kept != nil {
		defer s.Spaces.mu.RUnlock()
		return slot.kept, nil
	}
	s.Spaces.mu.RUnlock()
	ns, cost, err := s.Spaces.foreigner(name)
	s.Spaces.pay(cost)
	return ns, err
}

var errLinear = errors.New("peercache: the cache is Linearizable, and not where it is used (Options.Consistency, Config.Consensus)")

// SpaceAsked is Space for what another member's caller reads or writes. It fails when the cache is linearizable: what
// the caller gets by this way is another cache.
func (s *Store) SpaceAsked(name string) (*Namespace, error) {
	ns, err := s.Space(name)
	if err == nil && s.IsLinear(ns) {
		return nil, errLinear
	}
	return ns, err
}

// IsLinear reports whether a cache is linearizable: here, or on another member if this process has not made it.
func (s *Store) IsLinear(ns *Namespace) bool {
	if f := ns.Registration.Load(); f != nil {
		return f.Linear
	}
	return s.isLinearElsewhere(ns.Name)
}

// IsLinearName is like IsLinear for a cache that may have no Space on this node.
func (s *Store) IsLinearName(name string) bool {
	if ns := s.Known([]byte(name)); ns != nil {
		return s.IsLinear(ns)
	}
	return s.isLinearElsewhere(name)
}

func (s *Store) isLinearElsewhere(name string) bool {
	others := s.Linear.Load()
	return others != nil && (*others)[name] > s.now()
}

// SpaceOf returns the space of an entry or a floor, which keep it. Nil: what it was
// read from is gone by now.
func (s *Store) SpaceOf(id uint32) *Namespace {
	s.Spaces.mu.RLock()
	defer s.Spaces.mu.RUnlock()
	if slot := s.Spaces.byID[id]; slot != nil {
		return slot.get()
	}
	return nil
}

// Known is [store.space] for a name that is a part of a request. Nil: there is
// none.
func (s *Store) Known(name []byte) *Namespace {
	s.Spaces.mu.RLock()
	defer s.Spaces.mu.RUnlock()
	if slot := s.Spaces.byName[string(name)]; slot != nil {
		return slot.get()
	}
	return nil
}
