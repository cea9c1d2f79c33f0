package near

import (
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

// Age returns the age of the entry's value. The now argument is the current
// hybrid logical clock timestamp.
func (e *Entry) Age(now uint64) time.Duration {
	millis := int64(now>>version.CounterBits) - int64(e.timestamp>>version.CounterBits)
	return time.Duration(max(millis, 0)) * time.Millisecond
}

// refreshInterval is the lifetime of a copy whose refresh is overdue.
const refreshInterval = time.Second

// CopyExpiry returns the expiry time for the near cache's copy of an entry, or 0
// if the copy does not expire. A hit in the near cache does not reach the key's
// owners, so the copy expires early whenever the owners need to see a read:
//
//   - If the entry has an idle timeout, the copy expires after an eighth of it.
//   - The copy expires when the entry is due for a refresh, and from then on
//     after refreshInterval.
func CopyExpiry(e *protocol.Entry, now time.Duration) time.Duration {
	expires := e.FreshUntil()
	if e.Idle != 0 {
		expires = min(expires, now+e.Idle/8)
	}
	if e.Meta.IsDue(now) {
		return protocol.Earlier(expires, now+refreshInterval)
	} else if e.Meta != nil {
		return protocol.Earlier(expires, e.Meta.RefreshAt)
	}
	return expires
}
