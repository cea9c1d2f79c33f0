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
	// MaxTagRows is the maximum number of rows in one message.
	MaxTagRows = 1 << 10
)

// A Tag identifies a tag within a cache. Its high 16 bits are a hash of the
// cache's name, and its low 48 bits are a hash of the tag. If two tags collide,
// deleting either tag removes the entries of both.
type Tag uint64

const (
	tagBytes    = 8
	tagHashBits = 48
)

// TagOf returns the Tag for a tag name in the cache with the given keyspace. It
// returns an error that wraps ErrTooLarge if the name is too long.
func TagOf(keyspace uint64, name string) (Tag, error) {
	if len(name) > MaxTagBytes {
		return 0, fmt.Errorf("%w: tag is %d bytes, limit is %d", ErrTooLarge, len(name), MaxTagBytes)
	}
	return AnyTag(keyspace) | Tag(max(ring.Hash(keyspace, name)>>(64-tagHashBits), 1)), nil
}

// AnyTag returns a reserved Tag that is deleted together with every other tag
// of a cache. No entry carries it. Its row in the tag table therefore records
// the cache's most recent DeleteTag.
func AnyTag(keyspace uint64) Tag { return Tag(keyspace << tagHashBits) }

// MayBelongTo reports whether t can be a tag of the cache with the given
// keyspace. It can return false positives but no false negatives.
func (t Tag) MayBelongTo(keyspace uint64) bool {
	return t>>tagHashBits == AnyTag(keyspace)>>tagHashBits
}

// Tags is an immutable set of at most MaxTags tags, in its encoded form. The
// zero value is the empty set.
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

// With returns the union of s and the named tags of the cache with the given
// keyspace. It returns an error that wraps ErrTooLarge if a name is too long or
// the union has more than MaxTags elements.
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
	if all = slices.Compact(all); len(all) > MaxTags {
		return "", fmt.Errorf("%w: value has %d tags, limit is %d", ErrTooLarge, len(all), MaxTags)
	}
	return TagsOf(all...), nil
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
	s := r.String(MaxTags * tagBytes)
	if len(s)%tagBytes != 0 {
		r.Fail("truncated tag")
	}
	return Tags(s)
}

// A TagRow records the most recent deletion of a tag.
type TagRow struct {
	Tag Tag
	// DeletedAt is a hybrid logical clock timestamp. An entry with the tag is
	// deleted if its version is at or below DeletedAt.
	DeletedAt uint64
}

// TagDeletions is a part of a tag table. Merging it into another table is
// idempotent and commutative.
type TagDeletions struct {
	// Watermark is a timestamp at which all tags count as deleted, or 0.
	Watermark uint64
	Rows      []TagRow // at most MaxTagRows
}

// IsZero reports whether d deletes nothing.
func (d *TagDeletions) IsZero() bool { return d.Watermark == 0 && len(d.Rows) == 0 }

// Latest returns the highest timestamp in d.
func (d *TagDeletions) Latest() uint64 {
	latest := d.Watermark
	for _, row := range d.Rows {
		latest = max(latest, row.DeletedAt)
	}
	return latest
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
	b = wire.AppendUvarint(wire.AppendUint64(b, d.Watermark), uint64(len(d.Rows)))
	for _, row := range d.Rows {
		b = wire.AppendUint64(wire.AppendUint64(b, uint64(row.Tag)), row.DeletedAt)
	}
	return b
}

// ReadTagDeletions decodes a TagDeletions.
func ReadTagDeletions(r *wire.Reader) TagDeletions {
	d := TagDeletions{Watermark: r.Uint64()}
	for range r.Count(MaxTagRows, 16) {
		d.Rows = append(d.Rows, TagRow{Tag(r.Uint64()), r.Uint64()})
	}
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
	q := DeleteTags{OpID: r.Uint64(), Until: r.Uint64(), Deletions: ReadTagDeletions(&r), Covered: readIncarnations(&r)}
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

// A TagPage is the reply to an OpSyncTags.
type TagPage struct {
	Deletions TagDeletions
	Seq       uint64 // sequence number up to which the page covers the changes
	More      bool   // whether the table has changes after Seq
}

// Encode returns the reply to an OpSyncTags.
func (p *TagPage) Encode() []byte {
	return wire.AppendBool(wire.AppendUvarint(p.Deletions.Append(nil), p.Seq), p.More)
}

// ReadTagPage decodes the reply to an OpSyncTags.
func ReadTagPage(body []byte) (TagPage, error) {
	r := wire.NewReader(body)
	p := TagPage{Deletions: ReadTagDeletions(&r), Seq: r.Uvarint(), More: r.Bool()}
	return p, r.End()
}
