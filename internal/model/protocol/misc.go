package protocol

import (
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
)

// EncodeLimits is the body of OpLimits: bounds of caches in bytes, by name.
func EncodeLimits(limits map[string]int64) []byte {
	b := wire.AppendUvarint(nil, uint64(len(limits)))
	for name, bytes := range limits {
		b = wire.AppendString(b, name)
		b = wire.AppendUvarint(b, uint64(bytes))
	}
	return b
}

// ReadLimits reads the body of an OpLimits: bounds in bytes, by cache.
func ReadLimits(body []byte) (map[string]int64, error) {
	r := wire.NewReader(body)
	count := r.Count(maxNamespaces, 2)
	limits := make(map[string]int64, count)
	for range count {
		name, bytes := r.String(MaxCacheName), int64(r.Uvarint())
		if bytes <= 0 || name == "" {
			r.Fail("bound of a cache")
		}
		limits[name] = bytes
	}
	return limits, r.End()
}

// EncodeNames is the body of OpLinear and of its reply: names of caches.
func EncodeNames(names []string) []byte {
	b := wire.AppendUvarint(nil, uint64(len(names)))
	for _, name := range names {
		b = wire.AppendString(b, name)
	}
	return b
}

// ReadNames reads it.
func ReadNames(body []byte) ([]string, error) {
	r := wire.NewReader(body)
	names := make([]string, r.Count(maxNamespaces, 1))
	for i := range names {
		names[i] = r.String(MaxCacheName)
	}
	return names, r.End()
}

// EncodeRenewal is the body of OpRenew: until when a write may be stamped.
func EncodeExtendDeadline(op, until uint64) []byte {
	return wire.AppendUint64(wire.AppendUint64(nil, op), until)
}

// ReadRenewal reads the body of an OpRenew.
func ReadExtendDeadline(body []byte) (op, until uint64, err error) {
	r := wire.NewReader(body)
	op, until = r.Uint64(), r.Uint64()
	return op, until, r.End()
}

// EncodeAttempts is the body of OpAttempts and OpAbort: the ids of operations.
func EncodeAttempts(ids []uint64) []byte {
	b := wire.AppendUvarint(make([]byte, 0, 8*len(ids)+4), uint64(len(ids)))
	for _, id := range ids {
		b = wire.AppendUint64(b, id)
	}
	return b
}

// ReadAttempts reads the body of an OpAttempts: ids of operations.
func ReadAttempts(body []byte) ([]uint64, error) {
	r := wire.NewReader(body)
	ids := make([]uint64, r.Count(MaxBatchItems, 8))
	for i := range ids {
		ids[i] = r.Uint64()
	}
	return ids, r.End()
}

// EncodeVersions is the reply to OpAttempts: a version for each operation, zero where
// none is known.
func EncodeVersions(versions []version.Version) []byte {
	b := make([]byte, 0, 16*len(versions))
	for _, v := range versions {
		b = AppendVersion(b, v)
	}
	return b
}

// ReadVersions reads so many versions, the reply to an OpAttempts.
func ReadVersions(body []byte, count int) ([]version.Version, error) {
	r := wire.NewReader(body)
	versions := make([]version.Version, count)
	for i := range versions {
		versions[i] = ReadVersion(&r)
	}
	return versions, r.End()
}

// EncodeText is the body of OpDialBack: what is wrong with the receiver's address.
func EncodeText(text string) []byte { return wire.AppendString(nil, TruncateText(text)) }

// ReadText reads a body that is one text.
func ReadText(body []byte) (string, error) {
	r := wire.NewReader(body)
	text := r.String(MaxErrorText)
	return text, r.End()
}

// EncodeDigest is the body of OpView, the hash of the members that the asker knows, and
// the reply to OpSettled, the digest of tables.
func EncodeDigest(digest uint64) []byte { return wire.AppendUint64(nil, digest) }

// ReadDigest reads a body that is one digest.
func ReadDigest(body []byte) (uint64, error) {
	r := wire.NewReader(body)
	digest := r.Uint64()
	return digest, r.End()
}

// A Consistency is the reply to OpConsistency, whose body is the name of a cache.
// The numbers never change.
type Consistency uint8

// The consistencies that a member can report.
const (
	UnknownConsistency Consistency = iota // the member does not know the cache
	Available
	Linearizable
)

// String returns the name of the consistency in the public API.
func (c Consistency) String() string {
	return [...]string{"unknown", "Available", "Linearizable"}[c]
}

// ReadConsistency reads the reply to an OpConsistency. A malformed reply yields
// UnknownConsistency.
func ReadConsistency(body []byte) Consistency {
	if len(body) != 1 || Consistency(body[0]) > Linearizable {
		return UnknownConsistency
	}
	return Consistency(body[0])
}
