package protocol

import (
	"maps"
	"slices"

	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// CacheLimits holds the fields of peercache.Options that apply on every member.
type CacheLimits struct {
	MinBytes, MaxBytes int64
	Relayed            bool // whether the sender has received the limits from another node
}

// EncodeLimits returns the body of an OpLimits. limits is keyed by cache name.
func EncodeLimits(limits map[string]CacheLimits) []byte {
	b := wire.AppendUvarint(nil, uint64(len(limits)))
	for name, l := range limits {
		b = wire.AppendString(b, name)
		b = wire.AppendUvarint(wire.AppendUvarint(b, uint64(l.MinBytes)), uint64(l.MaxBytes))
		b = wire.AppendBool(b, l.Relayed)
	}
	return b
}

// ReadLimits decodes the body of an OpLimits.
func ReadLimits(body []byte) (map[string]CacheLimits, error) {
	r := wire.NewReader(body)
	count := r.Count(maxNamespaces, 3)
	limits := make(map[string]CacheLimits, count)
	for range count {
		name := r.String(MaxCacheName)
		l := CacheLimits{int64(r.Uvarint()), int64(r.Uvarint()), r.Bool()}
		if l.MinBytes < 0 || l.MaxBytes < 0 || name == "" {
			r.Fail("invalid cache name or size limit")
		}
		limits[name] = l
	}
	return limits, r.End()
}

// A CacheList is the body of an OpLinearCaches and of its reply. It lists the
// sender's linearizable caches.
type CacheList struct {
	// Sequence orders the lists of one sender, which may arrive out of order.
	Sequence uint64
	// Linear maps the name of each cache to its Options.MaxBytes on the sender.
	Linear map[string]int64
	// Conflicts is set only in a reply. It lists the caches of the request that
	// the responder has been serving as Available.
	Conflicts []string
}

// Append appends the body of an OpLinearCaches or of its reply.
func (l *CacheList) Append(b []byte) []byte {
	names := slices.Sorted(maps.Keys(l.Linear))
	b = appendNames(wire.AppendUvarint(b, l.Sequence), names)
	for _, name := range names {
		b = wire.AppendUvarint(b, uint64(l.Linear[name]))
	}
	return appendNames(b, l.Conflicts)
}

// ReadCacheList decodes the body of an OpLinearCaches or of its reply.
func ReadCacheList(body []byte) (CacheList, error) {
	r := wire.NewReader(body)
	l := CacheList{Sequence: r.Uvarint(), Linear: make(map[string]int64)}
	for _, name := range readNames(&r) {
		l.Linear[name] = readSize(&r)
	}
	l.Conflicts = readNames(&r)
	return l, r.End()
}

func appendNames(b []byte, names []string) []byte {
	b = wire.AppendUvarint(b, uint64(len(names)))
	for _, name := range names {
		b = wire.AppendString(b, name)
	}
	return b
}

func readNames(r *wire.Reader) []string {
	names := make([]string, r.Count(maxNamespaces, 1))
	for i := range names {
		names[i] = r.String(MaxCacheName)
	}
	return names
}

// EncodeExtendDeadline returns the body of an OpExtendDeadline, which extends
// the deadline for assigning a version to a write. The opID argument is the
// write's operation ID, and until is the new deadline as a clock reading.
func EncodeExtendDeadline(opID, until uint64) []byte {
	return wire.AppendUint64(wire.AppendUint64(nil, opID), until)
}

// ReadExtendDeadline decodes the body of an OpExtendDeadline.
func ReadExtendDeadline(body []byte) (opID, until uint64, err error) {
	r := wire.NewReader(body)
	opID = r.Uint64()
	until = r.Uint64()
	return opID, until, r.End()
}

// EncodeOpIDs encodes a list of operation IDs as the body of an
// OpAttempts or OpAbort.
func EncodeOpIDs(ids []uint64) []byte {
	b := wire.AppendUvarint(make([]byte, 0, 8*len(ids)+4), uint64(len(ids)))
	for _, id := range ids {
		b = wire.AppendUint64(b, id)
	}
	return b
}

// ReadOpIDs decodes the operation IDs in the body of an OpAttempts or
// OpAbort.
func ReadOpIDs(body []byte) ([]uint64, error) {
	r := wire.NewReader(body)
	ids := make([]uint64, r.Count(MaxBatchItems, 8))
	for i := range ids {
		ids[i] = r.Uint64()
	}
	return ids, r.End()
}

// EncodeVersions returns the reply to an OpAttempts, which holds one version
// for each requested write. A zero version means that the responder has no
// record of that write.
func EncodeVersions(versions []version.Version) []byte {
	b := make([]byte, 0, 16*len(versions))
	for _, v := range versions {
		b = AppendVersion(b, v)
	}
	return b
}

// ReadVersions decodes the reply to an OpAttempts for count writes.
func ReadVersions(body []byte, count int) ([]version.Version, error) {
	r := wire.NewReader(body)
	versions := make([]version.Version, count)
	for i := range versions {
		versions[i] = ReadVersion(&r)
	}
	return versions, r.End()
}

// EncodeText encodes a single string, truncated to MaxErrorText. OpDialBack
// uses it to describe why an advertised address is unreachable.
func EncodeText(text string) []byte { return wire.AppendString(nil, TruncateText(text)) }

// ReadText decodes a body encoded by EncodeText.
func ReadText(body []byte) (string, error) {
	r := wire.NewReader(body)
	text := r.String(MaxErrorText)
	return text, r.End()
}

// EncodeDigest encodes a single digest. In the body of an OpView, this is the
// hash of the requester's member list. In the reply to an OpAwaitHandoff, it is
// the digest of the responder's view.
func EncodeDigest(digest uint64) []byte { return wire.AppendUint64(nil, digest) }

// ReadDigest decodes a body encoded by EncodeDigest.
func ReadDigest(body []byte) (uint64, error) {
	r := wire.NewReader(body)
	digest := r.Uint64()
	return digest, r.End()
}

// A Consistency is the reply to an OpConsistency, whose body is the name of a
// cache. The values are part of the wire format and must not change.
type Consistency uint8

// Consistency modes that a member can report.
const (
	UnknownConsistency Consistency = iota // the cache does not exist on the member
	Available
	Linearizable
)

// String returns the name of the consistency in the public API.
func (c Consistency) String() string {
	return [...]string{"unknown", "Available", "Linearizable"}[c]
}

// ReadConsistency decodes the reply to an OpConsistency. A malformed reply
// yields UnknownConsistency.
func ReadConsistency(body []byte) Consistency {
	if len(body) != 1 || Consistency(body[0]) > Linearizable {
		return UnknownConsistency
	}
	return Consistency(body[0])
}
