package peer

import (
	"runtime/pprof"

	"github.com/peercache/peercache/internal/model/protocol"
)

// labels holds the pprof labels for goroutines that serve one peer's requests,
// indexed by operation. They are built once per connection to avoid allocating
// for each request.
type labels [protocol.NumOps]pprof.LabelSet

func newLabels(peer string) *labels {
	l := new(labels)
	for op := range l {
		l[op] = pprof.Labels("peer", peer, "op", protocol.OpText(uint8(op)))
	}
	return l
}

// forOp returns the labels for op. Unknown operations get the labels of
// operation 0.
func (l *labels) forOp(op uint8) pprof.LabelSet {
	if int(op) >= len(l) {
		op = 0
	}
	return l[op]
}
