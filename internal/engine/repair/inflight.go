package repair

import (
	"sync"
)

// InFlight counts the large replication requests in flight from this node, by
// recipient and shard. Anti-entropy skips these shards, because a comparison
// would make the recipient fetch the same data a second time over the same
// link. It is safe for concurrent use, and the zero value is ready to use.
type InFlight struct {
	mu    sync.Mutex
	count map[memberShard]int // guarded by mu
}

type memberShard struct {
	member uint64 // incarnation of the recipient
	shard  int
}

// Add adjusts the number of in-flight requests to member for each of shards. by
// is 1 when a request starts and -1 when it ends.
func (u *InFlight) Add(member uint64, shards []int, by int) {
	if len(shards) == 0 {
		return
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.count == nil {
		u.count = make(map[memberShard]int)
	}
	for _, shard := range shards {
		k := memberShard{member, shard}
		u.count[k] += by
		if u.count[k] == 0 {
			delete(u.count, k)
		}
	}
}

// has reports whether a large request for shard is in flight to member.
func (u *InFlight) has(member uint64, shard int) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.count[memberShard{member, shard}] > 0
}
