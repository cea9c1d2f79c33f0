package replication

import (
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
)

// A Rejection describes an item that a replica did not apply, and the newer
// version that caused the rejection.
type Rejection struct {
	item   int
	member ring.Member
	By     version.Order
	Reason uint8 // one of the Rejected constants of package protocol
	// clockErr is non-nil if the newer version, By, is ahead of the local clock
	// by more than the maximum clock offset. This node then cannot assign a
	// higher version.
	clockErr error
}

// An Outcome is the result of replicating a batch of items. Its maps are keyed
// by item index.
type Outcome struct {
	// Rejections lists the items for which a replica holds a newer version.
	Rejections map[int][]Rejection
	// missing lists the replicas that may be alive but did not acknowledge an
	// item.
	missing map[int][]ring.Member
	// ClockRejected marks the items whose timestamp a replica rejected as too
	// far ahead of its clock.
	ClockRejected map[int]bool
	// cause is the reason for the missing acknowledgements.
	cause error
	// acked lists the deliveries that their replicas have acknowledged.
	acked []*delivery
}

// isAcked reports whether the member with the given incarnation has
// acknowledged item i.
func (o *Outcome) isAcked(i int, member uint64) bool {
	return slices.ContainsFunc(o.acked, func(d *delivery) bool {
		_, found := slices.BinarySearch(d.indexes, i)
		return found && d.to.Incarnation == member
	})
}

// addRejection records that a replica holds a newer version than item.
func (o *Outcome) addRejection(item int, a Rejection) {
	if o.Rejections == nil {
		o.Rejections = make(map[int][]Rejection)
	}
	o.Rejections[item] = append(o.Rejections[item], a)
}

// addMissing records that m did not acknowledge item.
func (o *Outcome) addMissing(item int, m ring.Member) {
	if o.missing == nil {
		o.missing = make(map[int][]ring.Member)
	}
	o.missing[item] = append(o.missing[item], m)
}

// addClockRejected records that a replica rejected the timestamps of the given
// items.
func (o *Outcome) addClockRejected(items []int) {
	if o.ClockRejected == nil {
		o.ClockRejected = make(map[int]bool)
	}
	for _, i := range items {
		o.ClockRejected[i] = true
	}
}

// ErrorOf returns a [protocol.PartialWriteError] if any replica did not
// acknowledge item i, and nil otherwise.
func (o *Outcome) ErrorOf(i int) error {
	if len(o.missing[i]) == 0 {
		return nil
	}
	return &protocol.PartialWriteError{Missing: o.missing[i], Err: o.cause}
}
