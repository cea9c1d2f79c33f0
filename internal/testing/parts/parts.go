// Package parts exposes a node's internal components to tests outside package
// peercache. It uses reflection, so that package peercache needs no hook for
// tests.
package parts

import (
	"reflect"
	"strings"

	"github.com/peercache/peercache/internal/engine/coherence"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

// Parts holds the internal components of a node.
type Parts struct {
	Local      *local.Member
	Memory     *store.Memory
	Store      *store.Store
	Peers      *peer.Pool
	Shards     *repair.Shards
	NearLeases *coherence.Leases
	Loader     *load.Loader
	Reader     *read.Reader
	Writer     *replication.Writer
}

// Of returns the components of a *peercache.Node. Each field of Parts is copied from
// the field of the node that has the same name with a lower-case initial.
func Of(node any) (p Parts) {
	from := reflect.ValueOf(node).Elem().FieldByName("impl").Elem().Elem()
	for field, value := range reflect.ValueOf(&p).Elem().Fields() {
		component := from.FieldByName(strings.ToLower(field.Name[:1]) + field.Name[1:])
		value.Set(reflect.NewAt(component.Type().Elem(), component.UnsafePointer()))
	}
	return p
}
