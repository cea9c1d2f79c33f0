// Package raw reads caches of which a program does not know the type, as tools do:
//
//	users, err := peercache.New(client, "users", peercache.Options[raw.Value]{Codec: raw.Codec{}})
//	v, ok, err := users.Lookup(ctx, "42")
//	fmt.Printf("%s: %s\n", v.Codec, v.Data) // JSON: {"Name":"Ada"}
//
// Where the program has the cache as [peercache.Linearizable], the tool has to give that as well: in Options.Consistency,
// with [peercache.Config].Consensus.
package raw

import (
	"bytes"
	"fmt"
	"unicode/utf8"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/codec"
)

// A Value is what some codec made of a value. One that was read may be set again, also under another key or in another
// cache, and those who know its type read it. One that a program makes itself is a []byte to them.
type Value struct {
	Data  []byte // as that codec encoded it
	Codec string // which codec it was, in words: "JSON", "bytes"

	id uint16
}

// String returns the codec and the data, quoted unless it is text.
func (v Value) String() string {
	if utf8.Valid(v.Data) {
		return fmt.Sprintf("%s: %s", v.Codec, v.Data)
	}
	return fmt.Sprintf("%s: %q", v.Codec, v.Data)
}

// Decode makes a value of what was read. c is as [peercache.Options].Codec: nil stands for the codec of type V. It fails
// when another codec made the data.
func Decode[V any](v Value, c peercache.Codec[V]) (decoded V, err error) {
	own, id, err := codec.For[V](c)
	if err == nil {
		decoded, err = codec.DecodeOf(own, id, v.id, v.Data)
	}
	if err != nil {
		return decoded, fmt.Errorf("raw: decode: %w", err)
	}
	return decoded, nil
}

// A Codec reads the values of all other codecs. The zero Codec is ready.
type Codec struct{}

var _ codec.Any[Value] = Codec{}

// Append appends the data of v.
func (Codec) Append(dst []byte, v Value) ([]byte, error) { return append(dst, v.Data...), nil }

// Decode returns a copy of data as a []byte would be.
func (c Codec) Decode(data []byte) (Value, error) { return c.DecodeOf(codec.BytesID, data) }

// DecodeOf is called by a cache, with the number of the codec that made the data.
func (Codec) DecodeOf(id uint16, data []byte) (Value, error) {
	return Value{Data: bytes.Clone(data), Codec: codec.NameOf(id), id: id}, nil
}

// IDOf is called by a cache, for the number under which others find the codec of a value.
func (Codec) IDOf(v Value) uint16 {
	if v.id == 0 {
		return codec.BytesID
	}
	return v.id
}
