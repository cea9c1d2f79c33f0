package store

import (
	"fmt"
	"math"

	"github.com/peercache/peercache/internal/model/protocol"
)

// What may be as large as Config says is bounded here, and nowhere else:
//
//   - ValueLimit is what this node keeps of one value. It is announced. What is
//     larger comes without its value, and is as good as evicted here; what is
//     loaded and larger is handed out.
//   - writeLimit is what may be written: what all members keep. So a write is
//     refused at once, wherever it is asked for, or comes to all owners.
//   - MaxBody is what may travel in one body: the largest value that a member
//     keeps, or a batch, and room for what goes with either.
//
// A batch is cut at MaxBatchBytes, and has more only where one entry has.

// bodySlack is the room in a body beside a value or a batch: heads, keys, floors,
// and the fingerprints of a request or page of a sync.
const bodySlack = 8 << 20

// ValueLimit is the greatest size of a value that this node keeps.
func (m *Memory) ValueLimit() int {
	return int(min(int64(m.maxValue), m.Size()/4))
}

// MaxBody bounds a body that this node sends or takes. A node reads values that
// it would not keep itself.
func (m *Memory) MaxBody() int {
	limit := max(m.maxValue, protocol.DefaultMaxValueBytes)
	if v := m.member.View.Load(); v != nil {
		limit = max(limit, v.MaxValueLimit)
	}
	return max(limit, protocol.MaxBatchBytes) + bodySlack
}

// UnderwayMost bounds the bytes of bodies that come in from all peers, and by
// itself those of replies on their way to them: half of what the caches may have,
// and as much as four of the largest bodies.
func (m *Memory) MaxInFlightBytes() int {
	return int(min(max(m.Size()/2, 4*int64(m.MaxBody())), math.MaxInt/2))
}

// CheckValue reports whether a value may be kept on this node.
func (m *Memory) CheckValue(value []byte) error {
	if limit := m.ValueLimit(); len(value) > limit {
		return fmt.Errorf("%w: a value of %d bytes, at most %d are possible", protocol.ErrTooLarge, len(value), limit)
	}
	return nil
}

// CheckWrite reports whether a value may be written: whether all members keep it.
func (m *Memory) CheckWrite(value []byte) error {
	if err := m.CheckValue(value); err != nil {
		return err
	}
	v := m.member.View.Load()
	if len(value) <= v.MinValueLimit {
		return nil
	}
	for i := range v.Members {
		if limit := v.Members[i].ValueLimit(); len(value) > limit {
			return fmt.Errorf("%w: a value of %d bytes, at most %d are possible on %s", protocol.ErrTooLarge, len(value), limit, v.Members[i].Member)
		}
	}
	return nil
}
