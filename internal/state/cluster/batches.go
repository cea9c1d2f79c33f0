package cluster

import "slices"

// A Batch is a list of items for one destination.
type Batch[M, T any] struct {
	To    M
	Items []T
	Size  int // total size of Items
}

// Batches groups items by destination. M is a member or a type that identifies
// a member. The batches are kept in the order in which they were started. The
// zero value is ready to use.
type Batches[M interface{ Same(M) bool }, T any] struct {
	// MaxItems and MaxSize limit the number of items and the total size of a
	// batch. An item that would exceed a limit starts a new batch for its
	// destination. Zero means no limit.
	MaxItems int
	MaxSize  int
	// Expected is the initial capacity of a batch.
	Expected int
	All      []Batch[M, T]
}

// Add appends item to the last batch for the destination, or starts a new batch
// if there is none or it is full.
func (bs *Batches[M, T]) Add(to M, item T, size int) {
	for i := range slices.Backward(bs.All) {
		g := &bs.All[i]
		if !g.To.Same(to) {
			continue
		}
		tooMany := bs.MaxItems > 0 && len(g.Items) == bs.MaxItems
		tooLarge := bs.MaxSize > 0 && g.Size+size > bs.MaxSize
		if tooMany || tooLarge {
			break
		}
		g.Items = append(g.Items, item)
		g.Size += size
		return
	}
	bs.All = append(bs.All, Batch[M, T]{To: to, Items: append(make([]T, 0, max(bs.Expected, 1)), item), Size: size})
}
