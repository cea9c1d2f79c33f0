package groupcache

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

// statsInterval is how often the node's counters are added to each group's
// [Stats]. They are also added after every cache miss.
const statsInterval = time.Second

// A registry holds the state that the original groupcache keeps in package
// variables, namely the groups, the pool and the hooks. It also manages the
// nodes.
//
// The lock order is newGroupMu, bindMu, mu. Hooks registered by the program are
// called with no lock held other than newGroupMu.
type registry struct {
	startOnce  sync.Once
	newGroupMu sync.Mutex      // serializes NewGroup calls
	bindMu     sync.Mutex      // serializes moving groups between nodes
	wg         sync.WaitGroup  // background goroutines
	ctx        context.Context // canceled to stop background goroutines
	cancel     context.CancelFunc

	mu sync.RWMutex
	// groups, picker, pool, onGroup and onStart are guarded by mu.
	groups  map[string]*Group
	picker  func(groupName string) PeerPicker // nil until registered
	pool    *HTTPPool                         // nil until created
	onGroup func(*Group)
	onStart func()

	// standalone is the node for groups that are not in a cluster. It is
	// created on demand and guarded by bindMu.
	standalone   *backend
	statsStarted bool // guarded by bindMu
}

func newRegistry() *registry {
	r := &registry{groups: make(map[string]*Group)}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	return r
}

// defaultRegistry backs the package-level functions. The original groupcache's
// API requires global state.
var defaultRegistry = newRegistry()

// GetGroup returns the named group previously created with [NewGroup], or nil
// if there is no such group.
func GetGroup(name string) *Group { return defaultRegistry.group(name) }

// NewGroup creates a group with the given name. The group calls getter to load
// keys that are not cached in the cluster.
//
// cacheBytes limits the memory that the group uses in this process and is added
// to the node's memory limit. If cacheBytes is zero or negative, values loaded
// by this process are not cached by any member.
//
// NewGroup panics if getter is nil or the name is already in use.
func NewGroup(name string, cacheBytes int64, getter Getter) *Group {
	return defaultRegistry.newGroup(name, cacheBytes, getter, GroupOptions{})
}

// RegisterNewGroupHook registers a function that is called with each new group,
// before the group becomes visible to [GetGroup]. It panics if called more than
// once.
func RegisterNewGroupHook(fn func(*Group)) { defaultRegistry.registerNewGroupHook(fn) }

// RegisterServerStart registers a function that is called when the first group
// is created. It panics if called more than once.
func RegisterServerStart(fn func()) { defaultRegistry.registerServerStart(fn) }

// RegisterPeerPicker registers a function that returns the PeerPicker for all
// groups, replacing [HTTPPool] and the cluster. See "Hooks" in the package
// documentation. Each group calls fn once, on its first load.
//
// A program may make only one call to RegisterPeerPicker,
// [RegisterPerGroupPeerPicker] or [NewHTTPPool]. A second call to any of them
// panics.
func RegisterPeerPicker(fn func() PeerPicker) {
	defaultRegistry.registerPicker(func(string) PeerPicker { return fn() })
}

// RegisterPerGroupPeerPicker is like [RegisterPeerPicker], but passes the name
// of the group to fn.
func RegisterPerGroupPeerPicker(fn func(groupName string) PeerPicker) {
	defaultRegistry.registerPicker(fn)
}

func (r *registry) group(name string) *Group {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.groups[name]
}

// all returns the groups, sorted by name.
func (r *registry) all() []*Group {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return slices.SortedFunc(maps.Values(r.groups), func(a, b *Group) int {
		if a.name < b.name {
			return -1
		}
		return 1
	})
}

func (r *registry) newGroup(name string, cacheBytes int64, getter Getter, opts GroupOptions) *Group {
	if getter == nil {
		panic("nil Getter")
	}
	r.newGroupMu.Lock()
	defer r.newGroupMu.Unlock()
	r.mu.RLock()
	onStart := r.onStart
	onGroup := r.onGroup
	exists := r.groups[name] != nil
	r.mu.RUnlock()
	r.startOnce.Do(func() {
		if onStart != nil {
			onStart()
		}
	})
	if exists {
		panic("duplicate registration of group " + name)
	}
	name = strings.Clone(name)
	opts.Errors = slices.Clone(opts.Errors)
	g := &Group{r: r, name: name, cacheBytes: cacheBytes, getter: getter, opts: opts}
	if onGroup != nil {
		onGroup(g)
	}
	r.mu.Lock()
	r.groups[name] = g
	r.mu.Unlock()
	r.bindToPool(g)
	return g
}

func (r *registry) registerNewGroupHook(fn func(*Group)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.onGroup != nil {
		panic("RegisterNewGroupHook called more than once")
	}
	r.onGroup = fn
}

func (r *registry) registerServerStart(fn func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.onStart != nil {
		panic("RegisterServerStart called more than once")
	}
	r.onStart = fn
}

func (r *registry) registerPicker(fn func(string) PeerPicker) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.registerPickerLocked(fn)
}

func (r *registry) registerPickerLocked(fn func(string) PeerPicker) {
	if r.picker != nil {
		panic("RegisterPeerPicker called more than once")
	}
	r.picker = fn
}

// pickerFor returns the PeerPicker for the named group, or nil if no picker has
// been registered yet.
func (r *registry) pickerFor(name string) PeerPicker {
	r.mu.RLock()
	picker := r.picker
	r.mu.RUnlock()
	if picker == nil {
		return nil
	}
	if p := picker(name); p != nil {
		return p
	}
	return NoPeers{}
}

// bindToPool creates a new group's cache on the pool's node, if that node is
// running. This cannot be deferred until the first local Get, because peers may
// request the group's keys before then.
func (r *registry) bindToPool(g *Group) {
	r.bindMu.Lock()
	defer r.bindMu.Unlock()
	if p := r.currentPool(); p != nil && p.state.backend != nil && g.binding.Load() == nil {
		g.binding.Store(p.state.backend.bind(g))
	}
}

// bind returns g's binding. If g is unbound, it binds g to the pool's node, or
// to the standalone node if there is no pool node.
func (r *registry) bind(g *Group) *binding {
	r.bindMu.Lock()
	defer r.bindMu.Unlock()
	if b := g.binding.Load(); b != nil {
		return b
	}
	target := r.standaloneLocked()
	if p := r.currentPool(); p != nil && p.state.backend != nil {
		target = p.state.backend
	}
	b := target.bind(g)
	g.binding.Store(b)
	return b
}

// rebindAllLocked moves all groups to the given backend. r.bindMu must be held.
func (r *registry) rebindAllLocked(to *backend) {
	for _, g := range r.all() {
		g.binding.Store(to.bind(g))
	}
}

func (r *registry) currentPool() *HTTPPool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.pool
}

func (r *registry) standaloneLocked() *backend {
	if r.standalone == nil {
		// The zero Config is valid and opens no listener, so this cannot fail.
		r.standalone, _ = r.newBackendLocked(peercache.Config{}, nil)
	}
	return r.standalone
}

// closeStandaloneLocked closes the standalone node after all groups have moved
// off it. Gets in flight on that node are retried on the group's new node.
// r.bindMu must be held.
func (r *registry) closeStandaloneLocked() {
	if standalone := r.standalone; standalone != nil {
		r.standalone = nil
		r.wg.Go(func() {
			standalone.node.Close()
			standalone.logs.Close()
		})
	}
}

// startStatsLocked starts the goroutine that periodically updates each group's
// Stats, unless it is already running. r.bindMu must be held.
func (r *registry) startStatsLocked() {
	if r.statsStarted {
		return
	}
	r.statsStarted = true
	r.wg.Go(func() {
		tick := time.NewTicker(statsInterval)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
			case <-r.ctx.Done():
				return
			}
			for _, g := range r.all() {
				if b := g.binding.Load(); b != nil {
					b.updateStats()
				}
			}
		}
	})
}
