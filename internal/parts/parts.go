// Package parts shows tests outside of package peercache what a node is made of. Only tests use it.
package parts

import (
	"github.com/peercache/peercache/internal/load"
	"github.com/peercache/peercache/internal/local"
	"github.com/peercache/peercache/internal/peer"
	"github.com/peercache/peercache/internal/repair"
	"github.com/peercache/peercache/internal/store"
	"github.com/peercache/peercache/internal/write"
)

// Parts are those of one node.
type Parts struct {
	Local  *local.Member
	Store  *store.Store
	Peers  *peer.Pool
	Shards *repair.Shards
	Loader *load.Loader
	Writer *write.Writer
}

// Of returns the parts of a *peercache.Node. Package peercache sets it.
var Of func(node any) Parts
