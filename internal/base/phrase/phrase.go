// Package phrase packs small values that resemble each other, such as the rows
// of a database table.
//
// A value is cut into tokens. A token is a single byte, or a phrase that many
// values contain, such as the name of a field. Each token has a prefix code
// whose length suits its frequency. The phrases are learned as in FSST (Boncz,
// Neumann and Leis, "FSST: Fast Random Access String Compression", VLDB 2020).
//
// A packed value refers only to its Table, never to its own bytes or to one
// other value. Its length therefore does not show whether one of its fields
// equals a secret, unless so many samples contain the secret that it is a phrase.
// A dictionary for S2 or zstd would not have this property.
package phrase

import (
	"encoding/binary"
	"unsafe"
)

const (
	literals       = 256 // The first tokens stand for single bytes.
	maxTokens      = 512
	minPhraseBytes = 4
	maxPhraseBytes = 16
	maxCodeBits    = 12
	bucketBits     = 12

	// TableBytes is the size of a Table in bytes.
	TableBytes = int64(unsafe.Sizeof(Table{}))
)

// A Table packs and unpacks values. [Learn] creates it. It is immutable, and
// therefore safe for concurrent use.
type Table struct {
	// The following arrays are indexed by token.
	text    [maxTokens][maxPhraseBytes]byte
	textLen [maxTokens]uint8
	code    [maxTokens]uint16
	codeLen [maxTokens]uint8 // in bits

	// byCode maps the next maxCodeBits bits of a packed value to the token that
	// they start with, times 16, plus the length of the token's code.
	byCode [1 << maxCodeBits]uint16

	// The phrases of a bucket form a linked list, longest first. Zero ends a list.
	first [1 << bucketBits]uint16
	next  [maxTokens]uint16
}

// bucket returns a hash of the first minPhraseBytes bytes of b.
func bucket(b []byte) uint32 {
	return binary.LittleEndian.Uint32(b) * 0x9e3779b1 >> (32 - bucketBits)
}

// match returns the longest token with which b starts. b must not be empty.
func (t *Table) match(b []byte) uint16 {
	if len(b) >= minPhraseBytes {
		for token := t.first[bucket(b)]; token != 0; token = t.next[token] {
			text := t.text[token][:t.textLen[token]]
			if n := len(text); n <= len(b) && text[n-1] == b[n-1] && string(text) == string(b[:n]) {
				return token
			}
		}
	}
	return uint16(b[0])
}

// Pack appends the packed form of value to dst. Any value can be packed, but a
// value that does not resemble the samples may grow by half. The packed form
// does not record the length of the value.
func (t *Table) Pack(dst, value []byte) []byte {
	var pending, pendingBits uint64 // codes that have not been appended yet
	for pos := 0; pos < len(value); pos++ {
		token := uint16(value[pos])
		// Most bytes start no phrase, so avoid the call. The remainders in this
		// loop change no value, but let the compiler omit range checks.
		if len(value)-pos >= minPhraseBytes && t.first[bucket(value[pos:])] != 0 {
			token = t.match(value[pos:]) % maxTokens
			pos += int(t.textLen[token]) - 1
		}
		pending = pending<<(t.codeLen[token]%16) | uint64(t.code[token])
		pendingBits += uint64(t.codeLen[token])
		if pendingBits >= 32 {
			pendingBits -= 32
			dst = binary.BigEndian.AppendUint32(dst, uint32(pending>>(pendingBits%32)))
		}
	}
	end := len(dst) + int(pendingBits+7)/8
	return binary.BigEndian.AppendUint32(dst, uint32(pending<<(32-pendingBits)))[:end]
}

const (
	// groupTokens is the number of tokens that decode takes from one 8-byte load,
	// which provides at least 57 bits.
	groupTokens = 4
	// groupBytes is the maximum number of bytes that decode writes for a group.
	groupBytes = groupTokens * maxPhraseBytes
)

// Unpack reverses Pack. It fills dst, which must have the length of the original
// value. packed must start with the result of t.Pack for that value.
func (t *Table) Unpack(dst, packed []byte) {
	// decode writes past the requested length, so the last bytes take a detour.
	n, bit := t.decode(dst, len(dst)-groupBytes, packed, 0)
	var tail [2 * groupBytes]byte
	t.decode(tail[:], len(dst)-n, packed, bit)
	copy(dst[n:], tail[:])
}

// decode writes groups of tokens to dst until it has decoded at least atLeast
// bytes, starting at the given bit of packed. It returns the number of decoded
// bytes and the next bit. dst must have room for atLeast+groupBytes bytes.
func (t *Table) decode(dst []byte, atLeast int, packed []byte, bit uint) (n int, nextBit uint) {
	for n < atLeast {
		rest := packed[bit/8:]
		if len(rest) < 8 {
			var padded [8]byte
			copy(padded[:], rest)
			rest = padded[:]
		}
		word := binary.BigEndian.Uint64(rest) << (bit % 8)
		for range groupTokens {
			entry := t.byCode[word>>(64-maxCodeBits)]
			token := entry / 16 % maxTokens
			word <<= entry % 16
			bit += uint(entry % 16)
			*(*[maxPhraseBytes]byte)(dst[n:]) = t.text[token]
			n += int(t.textLen[token])
		}
	}
	return n, bit
}
