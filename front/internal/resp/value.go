// Package resp implements versions 2 and 3 of the Redis serialization protocol,
// which is specified at
// https://redis.io/docs/latest/develop/reference/protocol-spec/. Error texts
// are the same as in Redis 7.0.
package resp

// A Kind is the type of a Value.
type Kind uint8

// The kinds of values.
const (
	KindNull      Kind = iota // missing string
	KindNullArray             // missing array; the same as KindNull in RESP3
	KindStatus                // one line of text, such as OK
	KindError                 // one line of text that starts with an error code
	KindInt
	KindBulk     // binary string
	KindVerbatim // text for people to read; a bulk string in RESP2
	KindArray
	KindMap // alternating keys and values; an array in RESP2
)

// A Value is the reply to a command. The zero Value is null. A Value shares its
// slices with its creator, so they must not be modified.
type Value struct {
	Kind  Kind
	Int   int64   // for KindInt
	Bytes []byte  // for KindStatus, KindError, KindBulk and KindVerbatim
	Elems []Value // for KindArray and KindMap
}

// Null returns the reply for a missing string.
func Null() Value { return Value{} }

// Status returns a simple string reply.
func Status(text string) Value { return Value{Kind: KindStatus, Bytes: []byte(text)} }

// Error returns an error reply. The text starts with an error code such as ERR.
func Error(text string) Value { return Value{Kind: KindError, Bytes: []byte(text)} }

// Int returns an integer reply.
func Int[T int | int64](n T) Value { return Value{Kind: KindInt, Int: int64(n)} }

// Bool returns the integer reply 1 for true, and 0 for false.
func Bool(b bool) Value {
	if b {
		return Int(1)
	}
	return Int(0)
}

// Bulk returns a bulk string reply. It does not copy b.
func Bulk(b []byte) Value { return Value{Kind: KindBulk, Bytes: b} }

// String returns a bulk string reply.
func String(s string) Value { return Bulk([]byte(s)) }

// Array returns an array reply.
func Array(elems ...Value) Value { return Value{Kind: KindArray, Elems: elems} }

// Map returns a map reply with the given alternating keys and values.
func Map(elems ...Value) Value { return Value{Kind: KindMap, Elems: elems} }

// Strings returns an array of bulk strings.
func Strings(texts ...string) Value {
	elems := make([]Value, len(texts))
	for i, text := range texts {
		elems[i] = String(text)
	}
	return Array(elems...)
}
