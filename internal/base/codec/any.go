package codec

import "fmt"

// Any is a Codec that reads what all others have written. It does not panic.
type Any[V any] interface {
	Codec[V]
	DecodeOf(id uint16, data []byte) (V, error)
	IDOf(v V) uint16 // 0: its own
}

// DecodeOf makes a value of what a codec of some id wrote. c is the codec to read with, and own its id.
func DecodeOf[V any](c Codec[V], ownID, id uint16, data []byte) (v V, err error) {
	if anyCodec, ok := c.(Any[V]); ok {
		return anyCodec.DecodeOf(id, data)
	}
	if id != ownID {
		return v, fmt.Errorf("it was written as %s, and this cache reads %s: give it one type and one Options.Codec on all members", NameOf(id), NameOf(ownID))
	}
	return Decode(c, data)
}

// IDOf returns the id under which a codec is to write a value. own is the codec's.
func IDOf[V any](c Codec[V], ownID uint16, v V) uint16 {
	if ownID < MinCustomID { // none of the built-in ones is an Any
		return ownID
	}
	if anyCodec, ok := c.(Any[V]); ok {
		if id := anyCodec.IDOf(v); id != 0 {
			return id
		}
	}
	return ownID
}
