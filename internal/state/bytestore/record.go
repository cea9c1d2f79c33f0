package bytestore

import (
	"encoding/binary"
	"time"
)

// A record is the encoding of an entry in a block. All integers are
// little-endian. The fixed header is:
//
//	 0 link       uint32  position of the previous record in the chain, or noLink
//	 4 namespace  uint32
//	 8 hash       uint64
//	16 shard      uint16
//	18 size       uint16  size of the whole record, in units
//	20 klen       uint16
//	22 vlen       uint16  and packedBit
//	24 kind       uint8
//	25 flags      uint8
//	26 codec ID   uint16
//
// The following fields start at offset 28. Times are in milliseconds.
//
//	expiry           6 bytes   if kindExpiry
//	idle timeout     4 bytes   if the expiry has idleBit set
//	maximum expiry   6 bytes   if the expiry has idleBit set; 0 means no limit
//	Version.Write    16 bytes  if kindWrite; otherwise zero
//	Version.Load     16 bytes  if kindLoad; otherwise equal to Version.Write
//	key and value              unless kindExternal
//	extent index     4 bytes   if kindExternal
//
// Any remaining bytes are padding that in-place updates can use.
const (
	recLink      = 0
	recNamespace = 4
	recHash      = 8
	recShard     = 16
	recSize      = 18
	recKeyLen    = 20
	recValLen    = 22
	recKind      = 24
	recFlags     = 25
	recCodecID   = 26
	recHeader    = 28

	expiryBytes    = 6
	idleBytes      = 4 + expiryBytes
	timestampBytes = 16
	// maxOptionBytes is the maximum size of the optional fields between the
	// header and the key.
	maxOptionBytes = expiryBytes + idleBytes + 2*timestampBytes

	noLink = ^uint32(0)
	// packedBit marks a packed value; see pack.go.
	packedBit = 1 << 15
)

// Assert at compile time that the length of an inline value never includes packedBit.
const _ = uint(packedBit - maxBlockBytes/8)

// Bits of a record's kind byte. The low two bits count reads, and the rest are
// flags.
const (
	kindFreq      = 3
	kindDead      = 1 << 2
	kindExternal  = 1 << 3
	kindExpiry    = 1 << 4
	kindWrite     = 1 << 5
	kindLoad      = 1 << 6
	kindSecondary = 1 << 7 // indexed by the key's secondary tag

	kindOptions = kindExpiry | kindWrite | kindLoad
	maxFreq     = 3
)

var le = binary.LittleEndian

// A record is a slice of a block that starts at an encoded entry. The slice may
// extend past the end of the entry.
type record []byte

func (r record) link() uint32      { return le.Uint32(r[recLink:]) }
func (r record) namespace() uint32 { return le.Uint32(r[recNamespace:]) }
func (r record) hash() uint64      { return le.Uint64(r[recHash:]) }
func (r record) shard() uint16     { return le.Uint16(r[recShard:]) }
func (r record) units() uint64     { return uint64(le.Uint16(r[recSize:])) }
func (r record) kind() byte        { return r[recKind] }
func (r record) dead() bool        { return r[recKind]&kindDead != 0 }
func (r record) external() bool    { return r[recKind]&kindExternal != 0 }
func (r record) secondary() bool   { return r[recKind]&kindSecondary != 0 }
func (r record) packed() bool      { return le.Uint16(r[recValLen:])&packedBit != 0 }
func (r record) setPacked()        { le.PutUint16(r[recValLen:], le.Uint16(r[recValLen:])|packedBit) }
func (r record) freq() byte        { return r[recKind] & kindFreq }
func (r record) setFreq(f byte)    { r[recKind] = r[recKind]&^kindFreq | f }
func (r record) setLink(l uint32)  { le.PutUint32(r[recLink:], l) }

// body returns the offset of the key, or of the extent index if the record is
// external.
func (r record) body() int {
	k := r[recKind]
	n := recHeader + int(k/kindWrite&1+k/kindLoad&1)*timestampBytes
	if k&kindExpiry != 0 {
		n += r.expiryBytes()
	}
	return n
}

func (r record) extent() uint32 { return le.Uint32(r[r.body():]) }

// inlineKey returns the key of a record that is not external.
func (r record) inlineKey() []byte {
	n := le.Uint16(r[recKeyLen:])
	return r[r.body():][:n:n]
}

// inlineValue returns the value of a record that is not external.
func (r record) inlineValue() []byte {
	n := le.Uint16(r[recValLen:]) &^ packedBit
	return r[r.body()+int(le.Uint16(r[recKeyLen:])):][:n:n]
}

// expires returns the expiry time in milliseconds. The record must have
// kindExpiry set.
func (r record) expires() uint64 { return readMillis(r[recHeader:]) &^ idleBit }

func readMillis(b []byte) uint64 { return uint64(le.Uint32(b)) | uint64(le.Uint16(b[4:]))<<32 }

func putMillis(b []byte, ms uint64) {
	le.PutUint32(b, uint32(ms))
	le.PutUint16(b[4:], uint16(ms>>32))
}

// idleBit is set in the expiry field of a record that has an idle timeout.
const idleBit = 1 << 47

// hasIdle reports whether the record has an idle timeout. The record must have
// kindExpiry set.
func (r record) hasIdle() bool { return r[recHeader+expiryBytes-1]&(idleBit>>40) != 0 }

func (r record) expiryBytes() int {
	if r.hasIdle() {
		return expiryBytes + idleBytes
	}
	return expiryBytes
}

// idle returns the record's idle timeout and maximum expiry time, in
// milliseconds.
func (r record) idle() (idle uint32, maxExpires uint64) {
	r = r[recHeader+expiryBytes:]
	return le.Uint32(r), readMillis(r[4:])
}

// renew restarts the record's idle timeout and reports whether the expiry
// changed. It does nothing if the expiry would move by less than the timeout
// divided by steps, unless the new expiry is the record's maximum expiry time.
func (r record) renew(now time.Duration, steps uint32) bool {
	idle, maxExpires := r.idle()
	until := millis(now) + uint64(idle)
	old := r.expires()
	if maxExpires != 0 {
		until = min(until, maxExpires)
	}
	if until <= old || (until-old < uint64(idle/steps) && until != maxExpires) {
		return false
	}
	putMillis(r[recHeader:], until|idleBit)
	return true
}

// expired reports whether the record has expired according to the given clock.
func (r record) expired(now func() time.Duration) bool {
	return r[recKind]&kindExpiry != 0 && uint64(max(now(), 0)) >= r.expires()*uint64(time.Millisecond)
}

const maxExpiry = uint64(maxDuration / time.Millisecond)

// millis converts d to the stored time format. It rounds up to milliseconds and
// clamps the result to [0, maxExpiry].
func millis(d time.Duration) uint64 {
	if d < 0 {
		return 0
	}
	return min((uint64(d)+uint64(time.Millisecond)-1)/uint64(time.Millisecond), maxExpiry)
}

// readVersion decodes the record's version into *v, which must be zero.
func (r record) readVersion(v *Version) {
	k := r[recKind]
	if k&(kindWrite|kindLoad) == 0 {
		return
	}
	n := recHeader
	if k&kindExpiry != 0 {
		n += r.expiryBytes()
	}
	if k&kindWrite != 0 {
		v.Write = Timestamp(r[n:])
		n += timestampBytes
	}
	v.Load = v.Write
	if k&kindLoad != 0 {
		v.Load = Timestamp(r[n:])
	}
}

// readMeta decodes the metadata of a record in the given ring into *m, which
// must be zero.
func (r record) readMeta(m *Meta, ring int) {
	m.CodecID = le.Uint16(r[recCodecID:])
	m.Flags = r[recFlags]
	m.Frequency = r.freq()
	if ring == main {
		m.Frequency += maxFreq + 1
	}
	if k := r[recKind]; k&kindOptions != 0 {
		if k&kindExpiry != 0 {
			m.Expires = time.Duration(r.expires()) * time.Millisecond
			if m.Expires == 0 {
				m.Expires = -1
			}
			if r.hasIdle() {
				idle, maxExpires := r.idle()
				m.Idle = idle
				m.MaxExpires = time.Duration(maxExpires) * time.Millisecond
			}
		}
		r.readVersion(&m.Version)
	}
}

// readBrief decodes the record's BriefMeta into *b, which must be zero.
func (r record) readBrief(b *BriefMeta) {
	b.CodecID = le.Uint16(r[recCodecID:])
	b.Flags = r[recFlags]
	if r[recKind]&(kindWrite|kindLoad) != 0 {
		// The last timestamp before the body is Version.Load, whether or not
		// kindLoad is set.
		b.Load = Timestamp(r[r.body()-timestampBytes:])
	}
}

// optionsOf returns the kind bits and the total size of the optional fields
// needed to encode m.
func optionsOf(m *Meta) (kind byte, n int) {
	if m.Expires != 0 {
		kind |= kindExpiry
		n += expiryBytes
		if m.Idle != 0 {
			n += idleBytes
		}
	}
	if m.Version.Write != (Timestamp{}) {
		kind |= kindWrite
		n += timestampBytes
	}
	if m.Version.Write != m.Version.Load {
		kind |= kindLoad
		n += timestampBytes
	}
	return kind, n
}

// write encodes all fields of the record except the link to the previous record
// in the chain. An external record gets the index of the extent that holds its
// key and value. Any other record gets the key and value themselves.
func (r record) write(d *pendingPut, kind byte, units uint64, extent uint32) {
	k := d.key
	m := d.meta
	le.PutUint32(r[recNamespace:], k.Namespace)
	le.PutUint64(r[recHash:], k.Hash)
	le.PutUint16(r[recShard:], k.Shard)
	le.PutUint16(r[recSize:], uint16(units))
	r[recKind] = kind
	r[recFlags] = m.Flags
	le.PutUint16(r[recCodecID:], m.CodecID)
	n := recHeader
	if kind&kindExpiry != 0 {
		putMillis(r[n:], millis(m.Expires))
		n += expiryBytes
		if m.Idle != 0 {
			putMillis(r[recHeader:], millis(m.Expires)|idleBit)
			le.PutUint32(r[n:], m.Idle)
			putMillis(r[n+4:], millis(m.MaxExpires))
			n += idleBytes
		}
	}
	if kind&kindWrite != 0 {
		n += copy(r[n:], m.Version.Write[:])
	}
	if kind&kindLoad != 0 {
		n += copy(r[n:], m.Version.Load[:])
	}
	if kind&kindExternal != 0 {
		le.PutUint32(r[recKeyLen:], 0)
		le.PutUint32(r[n:], extent)
	} else {
		le.PutUint16(r[recKeyLen:], uint16(d.klen))
		le.PutUint16(r[recValLen:], uint16(len(d.value)))
		n += k.copyTo(r[n:])
		copy(r[n:], d.value)
	}
	if d.isPacked {
		r.setPacked()
	}
}
