package cluster

import (
	"sync/atomic"
	"time"
)

// evidence is which members were seen to go by a view. When all were, none of them reads by a former table any more.
type evidence struct {
	seen    []atomic.Bool // by the index in View.Members
	count   atomic.Int32  // of those
	retires atomic.Pointer[time.Time]
}

// SeenBy notes that a member goes by this view: it is this node, or has sent something with the view's digest.
//
// The former tables retire half a grace after the last one was seen. For so long a former owner takes what is left of its
// shard for current, in case it gets the shard back.
func (v *View) SeenBy(incarnation uint64, now func() time.Time) {
	e := &v.evidence
	if e.retires.Load() != nil {
		return
	}
	i, ok := v.index(incarnation)
	if ok && !e.seen[i].Load() && !e.seen[i].Swap(true) && int(e.count.Add(1)) == len(v.Members) {
		e.retires.Store(new(now().Add(v.grace / 2)))
	}
}

// retired reports whether the former tables are, by evidence. Without any, each retires when its grace is over.
func (v *View) retired(now time.Time) bool {
	at := v.evidence.retires.Load()
	return at != nil && now.After(*at)
}
