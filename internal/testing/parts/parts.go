// Package parts shows tests outside of package peercache what a node is made of. Only tests use it.
package parts

import (
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

// Parts are those of one node.
type Parts struct {
	Local  *local.Member
	Store  *store.Store
	Peers  *peer.Pool
	Shards *repair.Shards
	Loader *load.Loader
	Writer *replication.Writer
}

// Of returns the parts of a *peercache.Node. Package peercache sets it.
var Of func(node any) Parts
