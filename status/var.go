package status

import (
	"expvar"

	"github.com/peercache/peercache"
)

// Var returns an [expvar.Var] with the node's statistics, for the caller to
// publish:
//
//	expvar.Publish("peercache", status.Var(node))
//
// The value is a JSON object with three keys: "node" holds the
// [peercache.Stats], "caches" maps the name of each cache in [peercache.Node.Caches]
// to its [peercache.CacheStats], and "group" holds the [peercache.ConsensusStats].
// Reading the variable does not contact other members.
func Var(node *peercache.Node) expvar.Var {
	return expvar.Func(func() any {
		caches := make(map[string]peercache.CacheStats)
		for _, name := range node.Caches() {
			if stats, ok := node.CacheStats(name); ok {
				caches[name] = stats
			}
		}
		return map[string]any{"node": node.Stats(), "caches": caches, "group": node.ConsensusStats()}
	})
}
