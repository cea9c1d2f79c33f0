package cluster

import "slices"

// A Group is what one member gets together.
type Batch[M, T any] struct {
	To    M
	Items []T
	Size  int // of all items together
}

// Groups sorts things by the member that gets them: M is that member, or stands for it. Groups
// come in the order of their first items. The zero Groups is ready.
type Batches[M interface{ Same(M) bool }, T any] struct {
	MaxItems int // of one group, and MaxSize bounds their size; a member gets another group for more. 0: no bound
	MaxSize  int
	All      []Batch[M, T]
}

// Add adds an item to the last group of a member, or to a new one.
func (bs *Batches[M, T]) Add(to M, item T, size int) {
	for i := range slices.Backward(bs.All) {
		g := &bs.All[i]
		if !g.To.Same(to) {
			continue
		}
		if bs.MaxItems > 0 && len(g.Items) == bs.MaxItems || bs.MaxSize > 0 && g.Size+size > bs.MaxSize {
			break
		}
		g.Items, g.Size = append(g.Items, item), g.Size+size
		return
	}
	bs.All = append(bs.All, Batch[M, T]{To: to, Items: []T{item}, Size: size})
}
