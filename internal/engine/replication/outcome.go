package replication

import (
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
)

// An Outranked is an item that an owner did not apply, and what is above it
// there.
type Rejection struct {
	item          int
	member        ring.Member
	By            version.Order
	IsEntry       bool  // of an entry, and not of a floor or of a stage
	AppliedBefore bool  // which came there after the item
	clockErr      error // that is beyond belief: nothing can be stamped past it
}

// Outcome says what became of entries that were sent to their other
// owners.
type Outcome struct {
	Rejections    map[int][]Rejection   // items of which some owner holds something later
	missing       map[int][]ring.Member // items that owners which may be living did not confirm
	ClockRejected map[int]bool          // those of them of which an owner does not believe the stamp
	cause         error                 // why the waiting for those ended
}

// outrank notes that an owner holds something later than an item.
func (o *Outcome) addRejection(item int, a Rejection) {
	if o.Rejections == nil {
		o.Rejections = make(map[int][]Rejection)
	}
	o.Rejections[item] = append(o.Rejections[item], a)
}

// miss notes that an owner has not confirmed an item.
func (o *Outcome) addMissing(item int, m ring.Member) {
	if o.missing == nil {
		o.missing = make(map[int][]ring.Member)
	}
	o.missing[item] = append(o.missing[item], m)
}

// refuse notes that an owner does not believe the stamps of items.
func (o *Outcome) addClockRejected(items []int) {
	if o.ClockRejected == nil {
		o.ClockRejected = make(map[int]bool)
	}
	for _, i := range items {
		o.ClockRejected[i] = true
	}
}

// ErrorOf returns a PartialWriteError for an item that some owner did not confirm; nil: all did.
func (o *Outcome) ErrorOf(i int) error {
	if len(o.missing[i]) == 0 {
		return nil
	}
	return &protocol.PartialWriteError{Missing: o.missing[i], Err: o.cause}
}
