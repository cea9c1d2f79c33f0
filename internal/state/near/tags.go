package near

import (
	"unsafe"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/tagtable"
)

// Deleting a tag does not visit the near cache. Instead, a copy with tags is
// checked against the tag table on its first hit, and again on the first hit
// after each change of the table.

// A taggedEntry is an Entry together with the fields needed to check its tags.
// Entries without tags do not pay for these fields.
type taggedEntry struct {
	Entry
	tags  protocol.Tags
	epoch uint64 // see Copy.TagEpoch
}

// tagged returns the taggedEntry that contains e, which must have tags.
func (e *Entry) tagged() *taggedEntry { return (*taggedEntry)(unsafe.Pointer(e)) }

// taggedOverhead is the size difference between a taggedItem and an item,
// rounded up for the allocator's size classes.
const taggedOverhead = int(unsafe.Sizeof(taggedEntry{})-unsafe.Sizeof(Entry{})) + costUnit

// tagsSize returns the number of bytes that tags add to an entry.
func tagsSize(tags protocol.Tags) int {
	if tags == "" {
		return 0
	}
	return taggedOverhead + len(tags)
}

// tagsUnchecked is the initial value of Entry.tagCheck for an entry with tags.
// It is even, so it never equals a result of tableState.
const tagsUnchecked = 2

// tableState returns an odd number that changes whenever the table changes.
func tableState(t *tagtable.Table) uint32 { return uint32(t.Seq())<<1 | 1 }

// NeedsTagCheck reports whether e has tags that have not been checked against
// the current contents of the table. It is small enough to be inlined.
func (e *Entry) NeedsTagCheck(t *tagtable.Table) bool {
	checked := e.tagCheck.Load()
	return checked != 0 && checked != tableState(t)
}

// TagDeleted reports whether a tag of e may have been deleted. It must be called
// only if NeedsTagCheck has returned true.
func (e *Entry) TagDeleted(t *tagtable.Table) bool {
	// Read the state first. A concurrent deletion then causes another check.
	state := tableState(t)
	tagged := e.tagged()
	if t.Covers(tagged.tags, tagged.timestamp) || t.MayHaveDropped(tagged.tags, tagged.timestamp, tagged.epoch) {
		return true
	}
	e.tagCheck.Store(state)
	return false
}
