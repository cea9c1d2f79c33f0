package peer

import (
	"runtime/pprof"

	"github.com/peercache/peercache/internal/model/protocol"
)

// labels are what profiles say of goroutines that serve the requests of one peer, by operation. They
// are made once for a connection, and not for each request.
type labels [protocol.NumOps]pprof.LabelSet

func newLabels(peer string) *labels {
	l := new(labels)
	for op := range l {
		l[op] = pprof.Labels("peer", peer, "op", protocol.OpText(uint8(op)))
	}
	return l
}

// of returns those of an operation. One that this node does not know has those of number 0.
func (l *labels) forOp(op uint8) pprof.LabelSet {
	if int(op) >= len(l) {
		op = 0
	}
	return l[op]
}
