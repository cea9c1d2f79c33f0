package lease

import (
	"slices"
	"strings"

	"github.com/peercache/peercache/internal/model/protocol"
)

// A holder normally checks its copies against its own tag table. DeleteTag skips the members
// that have stepped aside, so their grantors invalidate these copies by key (rule S5).

// indexedTagBytes is the approximate memory that a tagIndex uses for each tag of a row.
const indexedTagBytes = 256

// A tagIndex finds rows by their tags. The zero value is an empty index.
type tagIndex struct {
	tagsOf map[*row]protocol.Tags
	rowsOf map[protocol.Tag]map[*row]struct{}
}

// add adds a row that is not in the index, and returns the memory that it takes.
func (x *tagIndex) add(r *row, tags protocol.Tags) (bytes int64) {
	if x.tagsOf == nil {
		x.tagsOf = make(map[*row]protocol.Tags)
		x.rowsOf = make(map[protocol.Tag]map[*row]struct{})
	}
	x.tagsOf[r] = protocol.Tags(strings.Clone(string(tags)))
	for tag := range tags.All() {
		if x.rowsOf[tag] == nil {
			x.rowsOf[tag] = make(map[*row]struct{})
		}
		x.rowsOf[tag][r] = struct{}{}
		bytes += indexedTagBytes
	}
	return bytes
}

// remove removes a row if it is in the index, and returns the memory that it took.
func (x *tagIndex) remove(r *row) (bytes int64) {
	for tag := range x.tagsOf[r].All() {
		delete(x.rowsOf[tag], r)
		if len(x.rowsOf[tag]) == 0 {
			delete(x.rowsOf, tag)
		}
		bytes += indexedTagBytes
	}
	delete(x.tagsOf, r)
	if len(x.tagsOf) == 0 {
		*x = tagIndex{}
	}
	return bytes
}

// AddTags makes InvalidateTags apply to a key that has just been granted. The caller may
// send the grant only if, after AddTags has returned, none of the tags has been deleted.
func (d *Directory) AddTags(cache, key string, tags protocol.Tags) {
	d.mu.Lock()
	defer d.unlock()
	r := d.findLocked(cache, key)
	if r == nil {
		return
	}
	switch d.tags.tagsOf[r] {
	case tags:
	case "":
		d.bytes.Add(d.tags.add(r, tags))
	default: // Two versions of the key have been granted, and either may be the current version.
		d.invalidateLocked(r, protocol.Invalidation{Cache: r.cache.name, Key: r.key}, d.opts.Now())
	}
}

// InvalidateTags invalidates the keys for which AddTags has recorded a deleted tag. It
// returns the batches that the deletion must wait for. They include the earlier batches of
// the members that have stepped aside, whose keys are no longer in the index.
func (d *Directory) InvalidateTags(deleted []protocol.TagRow) (batches []*Batch) {
	if !d.inUse.Load() {
		return nil
	}
	d.mu.Lock()
	defer d.unlock()
	now := d.opts.Now()
	for _, deletion := range deleted {
		for r := range d.tags.rowsOf[deletion.Tag] {
			d.invalidateLocked(r, protocol.Invalidation{Cache: r.cache.name, Key: r.key}, now)
		}
	}
	for member, h := range d.holders {
		if len(h.queue) > 0 && d.view.IsAside(member) {
			batches = append(batches, h.queue...)
		}
	}
	return slices.DeleteFunc(batches, (*Batch).isDone)
}
