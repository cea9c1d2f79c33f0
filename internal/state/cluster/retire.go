package cluster

import (
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
)

// evidence is which members were seen to go by a view. When all were, none of them reads by a former table any more.
type adoption struct {
	seen     []atomic.Bool // by the index in View.Members; nil: only time counts
	count    atomic.Int32  // of those
	retireAt atomic.Pointer[time.Time]
}

// gatherEvidence lets a new view take evidence, unless a member returns with it. Then an earlier view had the same
// digest, and what was sent by that one may still arrive.
func (v *View) trackAdoption(before *View) {
	if before == nil {
		return
	}
	for _, m := range v.Members {
		if old, known := before.Find(m.Incarnation); !known && m.State != ring.Joining || old.ClockSkewed && !m.ClockSkewed {
			return
		}
	}
	v.adoption.seen = make([]atomic.Bool, len(v.Members))
}

// SeenBy notes that a member goes by this view: it is this node, or has sent something with the view's digest.
//
// The former tables retire half a grace after the last one was seen. For so long a former owner takes what is left of its
// shard for current, in case it gets the shard back.
func (v *View) AdoptedBy(incarnation uint64, now func() time.Time) {
	e := &v.adoption
	if e.seen == nil || e.retireAt.Load() != nil {
		return
	}
	i, ok := v.index(incarnation)
	if ok && !e.seen[i].Load() && !e.seen[i].Swap(true) && int(e.count.Add(1)) == len(v.Members) {
		e.retireAt.Store(new(now().Add(v.grace / 2)))
	}
}

// retired reports whether evidence has retired the former tables. Without it, each retires when its grace is over.
func (v *View) retired(now time.Time) bool {
	at := v.adoption.retireAt.Load()
	return at != nil && now.After(*at)
}
