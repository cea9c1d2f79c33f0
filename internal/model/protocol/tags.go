package protocol

import (
	"encoding/binary"
	"fmt"
	"iter"
	"slices"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
)

// Limits on tags.
const (
	MaxTags     = 16  // tags of one entry
	MaxTagBytes = 255 // length of one tag
	// MaxTagsBytes is the maximum length of a Tags, including a DerivedTag.
	MaxTagsBytes = (MaxTags + 1) * tagBytes
	// MaxTagRows is the maximum number of rows in a DeleteTags, a load report or
	// one part of a snapshot.
	MaxTagRows = 1 << 10
	// MaxTagPageRows is the maximum number of rows in a TagPage. A read repair may
	// wait for all pages of a table, so a full table must take few round trips.
	MaxTagPageRows = 1 << 13
	// MaxTagWatermarks is the maximum number of watermarks in a tag table.
	MaxTagWatermarks = 1 << 10
)

// A Tag identifies a tag within a cache. Its high 16 bits are a hash of the
// cache's name, and its low 48 bits are a hash of the tag. If two tags collide,
// deleting either tag removes the entries of both.
type Tag uint64

const (
	tagBytes     = 8
	tagHashBits  = 48
	reservedTags = 2 // AnyTag and DerivedTag
)

// TagOf returns the Tag for a tag name in the cache with the given keyspace. It
// returns an error that wraps ErrTooLarge if the name is too long.
func TagOf(keyspace uint64, name string) (Tag, error) {
	if len(name) > MaxTagBytes {
		return 0, fmt.Errorf("%w: tag is %d bytes, limit is %d", ErrTooLarge, len(name), MaxTagBytes)
	}
	return AnyTag(keyspace) | Tag(max(ring.Hash(keyspace, name)>>(64-tagHashBits), reservedTags)), nil
}

// AnyTag returns a reserved Tag that is deleted together with every other tag
// of a cache, so its row in the tag table records the cache's most recent
// DeleteTag. A loaded value with more than MaxTags tags carries it instead of
// these tags.
func AnyTag(keyspace uint64) Tag { return Tag(keyspace << tagHashBits) }

// DerivedTag returns a reserved Tag for the values whose loaders have read other
// keys of the same cache. Clear deletes this tag.
func DerivedTag(keyspace uint64) Tag { return AnyTag(keyspace) | 1 }

// Cache returns the AnyTag of the cache to which t belongs. One pair of caches
// in 65,536 has the same result.
func (t Tag) Cache() Tag { return t >> tagHashBits << tagHashBits }

// IsReserved reports whether t is an AnyTag or a DerivedTag.
func (t Tag) IsReserved() bool { return t-t.Cache() < reservedTags }

// Tags is an immutable set of tags of one cache, in its encoded form. The zero
// value is the empty set.
type Tags string

// All returns an iterator over the tags.
func (s Tags) All() iter.Seq[Tag] {
	return func(yield func(Tag) bool) {
		for ; len(s) >= tagBytes; s = s[tagBytes:] {
			if !yield(Tag(binary.BigEndian.Uint64([]byte(s[:tagBytes])))) {
				return
			}
		}
	}
}

// Has reports whether s contains tag.
func (s Tags) Has(tag Tag) bool {
	for t := range s.All() {
		if t == tag {
			return true
		}
	}
	return false
}

// A TooManyTagsError is the number of tags of a value that has more than MaxTags.
type TooManyTagsError int

// Error implements error.
func (e TooManyTagsError) Error() string {
	return fmt.Sprintf("%v: value has %d tags, limit is %d", ErrTooLarge, int(e), MaxTags)
}

// Unwrap returns ErrTooLarge.
func (TooManyTagsError) Unwrap() error { return ErrTooLarge }

// With returns the union of s and the named tags of the cache with the given
// keyspace. If s has AnyTag, which stands for all named tags, the result is s.
// With returns an error that wraps ErrTooLarge if a name is too long, and otherwise
// a TooManyTagsError if the union has more than MaxTags tags that are not reserved.
func (s Tags) With(keyspace uint64, names ...string) (Tags, error) {
	if len(names) == 0 {
		return s, nil
	}
	all := slices.AppendSeq(make([]Tag, 0, MaxTags), s.All())
	for _, name := range names {
		tag, err := TagOf(keyspace, name)
		if err != nil {
			return "", err
		}
		all = append(all, tag)
	}
	slices.Sort(all)
	all = slices.Compact(all)
	count := 0
	for _, tag := range all {
		if !tag.IsReserved() {
			count++
		}
	}
	switch {
	case count > MaxTags:
		return "", TooManyTagsError(count)
	case s.Has(AnyTag(keyspace)):
		return s, nil
	default:
		return TagsOf(all...), nil
	}
}

// Without returns the tags of s that are not in other.
func (s Tags) Without(other Tags) Tags {
	removed := slices.Collect(other.All())
	return TagsOf(slices.DeleteFunc(slices.Collect(s.All()), func(t Tag) bool {
		return slices.Contains(removed, t)
	})...)
}

// TagsOf returns the set of the given distinct tags.
func TagsOf(tags ...Tag) Tags {
	b := make([]byte, 0, MaxTags*tagBytes)
	for _, tag := range tags {
		b = wire.AppendUint64(b, uint64(tag))
	}
	return Tags(b)
}

func appendTags(b []byte, s Tags) []byte { return wire.AppendString(b, string(s)) }

func readTags(r *wire.Reader) Tags {
	s := r.String(MaxTagsBytes)
	if len(s)%tagBytes != 0 {
		r.Fail("truncated tag")
	}
	return Tags(s)
}

// A TagRow records the most recent deletion of a tag.
type TagRow struct {
	Tag Tag
	// DeletedAt is a hybrid logical clock timestamp. An entry with the tag is
	// deleted if its AsOf timestamp is at or below DeletedAt.
	DeletedAt uint64
}

// TagRowBytes is the encoded size of a TagRow.
const TagRowBytes = 16

func appendTagRows(b []byte, rows []TagRow) []byte {
	b = wire.AppendUvarint(b, uint64(len(rows)))
	for _, row := range rows {
		b = wire.AppendUint64(wire.AppendUint64(b, uint64(row.Tag)), row.DeletedAt)
	}
	return b
}

func readTagRows(r *wire.Reader, maxRows int) (rows []TagRow) {
	for range r.Count(maxRows, TagRowBytes) {
		rows = append(rows, TagRow{Tag(r.Uint64()), r.Uint64()})
	}
	return rows
}

// A TagWatermark stands for the rows of one cache that one member has dropped
// from its tag table. A node that has not merged the dropped rows must assume that
// all tags of the cache were deleted at DeletedAt.
type TagWatermark struct {
	Cache     Tag    // see Tag.Cache
	Origin    uint64 // incarnation of the member
	Seq       uint64 // highest sequence number of the rows in the member's table
	DeletedAt uint64 // highest timestamp of the rows
}

// Hash returns the contribution of w to a digest.
func (w TagWatermark) Hash() uint64 {
	return ring.Mix(uint64(w.Cache) ^ ring.Mix(w.Origin^ring.Mix(w.Seq)))
}

// TagDeletions is a part of a tag table. Merging it into another table is
// idempotent and commutative.
type TagDeletions struct {
	Watermarks []TagWatermark // at most MaxTagWatermarks
	Rows       []TagRow       // at most MaxTagRows, or MaxTagPageRows in a TagPage
}

// IsZero reports whether d deletes nothing.
func (d *TagDeletions) IsZero() bool { return len(d.Watermarks) == 0 && len(d.Rows) == 0 }

// Latest returns the highest timestamp in d.
func (d *TagDeletions) Latest() (latest uint64) {
	for _, w := range d.Watermarks {
		latest = max(latest, w.DeletedAt)
	}
	for _, row := range d.Rows {
		latest = max(latest, row.DeletedAt)
	}
	return latest
}

// Select returns the rows and watermarks for which keep returns true.
func (d *TagDeletions) Select(keep func(cache Tag, deletedAt uint64) bool) TagDeletions {
	return TagDeletions{
		slices.DeleteFunc(slices.Clone(d.Watermarks), func(w TagWatermark) bool { return !keep(w.Cache, w.DeletedAt) }),
		slices.DeleteFunc(slices.Clone(d.Rows), func(r TagRow) bool { return !keep(r.Tag.Cache(), r.DeletedAt) }),
	}
}

// SetTime sets the timestamp of all rows. It does not modify the rows in place.
func (d *TagDeletions) SetTime(timestamp uint64) {
	d.Rows = slices.Clone(d.Rows)
	for i := range d.Rows {
		d.Rows[i].DeletedAt = timestamp
	}
}

// Append appends the encoding of d.
func (d *TagDeletions) Append(b []byte) []byte {
	b = wire.AppendUint64(b, uint64(len(d.Watermarks)))
	for _, w := range d.Watermarks {
		b = wire.AppendUint64(wire.AppendUint64(b, uint64(w.Cache)), w.Origin)
		b = wire.AppendUint64(wire.AppendUvarint(b, w.Seq), w.DeletedAt)
	}
	return appendTagRows(b, d.Rows)
}

// ReadTagDeletions decodes a TagDeletions with at most maxRows rows.
func ReadTagDeletions(r *wire.Reader, maxRows int) (d TagDeletions) {
	count := r.Uint64()
	if count > MaxTagWatermarks {
		r.Fail("too many tag watermarks")
	}
	for ; count > 0 && r.Err() == nil; count-- {
		d.Watermarks = append(d.Watermarks, TagWatermark{Tag(r.Uint64()), r.Uint64(), r.Uvarint(), r.Uint64()})
	}
	d.Rows = readTagRows(r, maxRows)
	return d
}

// A DeleteTags is the body of an OpDeleteTags, which is one round of a tag
// deletion.
type DeleteTags struct {
	// OpID is the idempotency key of the first round, in which the receiver
	// ignores the timestamps in Deletions and picks one from its own clock. It is
	// 0 in the second round, in which the receiver records Deletions unchanged.
	OpID uint64
	// Until is a reading of the receiver's clock after which the receiver must
	// not pick a timestamp. It is 0 in the second round.
	Until     uint64
	Deletions TagDeletions
	// Covered lists the incarnations of the members that receive this round from
	// another node. The receiver forwards the round to all other members.
	Covered []uint64
}

// Encode returns the body of an OpDeleteTags.
func (q *DeleteTags) Encode() []byte {
	b := wire.AppendUint64(wire.AppendUint64(nil, q.OpID), q.Until)
	return appendIncarnations(q.Deletions.Append(b), q.Covered)
}

// ReadDeleteTags decodes the body of an OpDeleteTags.
func ReadDeleteTags(body []byte) (DeleteTags, error) {
	r := wire.NewReader(body)
	q := DeleteTags{
		OpID: r.Uint64(), Until: r.Uint64(), Deletions: ReadTagDeletions(&r, MaxTagRows), Covered: readIncarnations(&r),
	}
	return q, r.End()
}

// EncodeTimestamp returns the reply to an OpDeleteTags, which is the highest
// timestamp that the responder and the members to which it forwarded the round
// have recorded.
func EncodeTimestamp(timestamp uint64) []byte { return wire.AppendUint64(nil, timestamp) }

// ReadTimestamp decodes the reply to an OpDeleteTags.
func ReadTimestamp(body []byte) (uint64, error) {
	r := wire.NewReader(body)
	timestamp := r.Uint64()
	return timestamp, r.End()
}

// A SyncTags is the body of an OpSyncTags, which requests the recent changes of
// the receiver's tag table.
type SyncTags struct {
	// After is the receiver's sequence number up to which the requester has
	// merged the changes.
	After uint64
	// Digest is the digest of the requester's table. If the receiver's table has
	// the same digest, the reply has no rows.
	Digest uint64
}

// Encode returns the body of an OpSyncTags.
func (q SyncTags) Encode() []byte {
	return wire.AppendUint64(wire.AppendUvarint(nil, q.After), q.Digest)
}

// ReadSyncTags decodes the body of an OpSyncTags.
func ReadSyncTags(body []byte) (SyncTags, error) {
	r := wire.NewReader(body)
	q := SyncTags{After: r.Uvarint(), Digest: r.Uint64()}
	return q, r.End()
}

// A TagPage holds changes of the sender's tag table. It is the reply to an
// OpSyncTags, and the body of an OpPushTags. The reply to an OpPushTags is the
// SyncTags with which the receiver would request the next page.
type TagPage struct {
	Deletions TagDeletions
	// The page covers the sequence numbers above After, up to and including Seq.
	After, Seq uint64
	More       bool // whether the table has changes after Seq
}

// Encode returns the encoding of p.
func (p *TagPage) Encode() []byte {
	b := wire.AppendUvarint(p.Deletions.Append(nil), p.After)
	return wire.AppendBool(wire.AppendUvarint(b, p.Seq), p.More)
}

// ReadTagPage decodes a TagPage.
func ReadTagPage(body []byte) (TagPage, error) {
	r := wire.NewReader(body)
	p := TagPage{Deletions: ReadTagDeletions(&r, MaxTagPageRows), After: r.Uvarint(), Seq: r.Uvarint(), More: r.Bool()}
	return p, r.End()
}
