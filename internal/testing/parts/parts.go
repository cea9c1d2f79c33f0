// Package parts exposes a node's internal components to tests outside package
// peercache. Package peercache sets Of, and only tests call it.
package parts

import (
	"github.com/peercache/peercache/internal/engine/coherence"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

// Parts holds the internal components of a node.
type Parts struct {
	Local  *local.Member
	Memory *store.Memory
	Store  *store.Store
	Peers  *peer.Pool
	Shards *repair.Shards
	Leases *coherence.Leases
	Loader *load.Loader
	Writer *replication.Writer
}

// Of returns the components of a *peercache.Node. It is set by package
// peercache.
var Of func(node any) Parts
