// Package protocodec stores generated protobuf messages in a cache, in the
// protobuf wire format.
//
//	users, err := peercache.New(node, "users", peercache.Options[*pb.User]{
//		Codec: protocodec.Codec[*pb.User]{},
//	})
//
// Callers share the messages that a cache returns and must not modify them. To
// give each caller a copy, set Options.Clone to proto.CloneOf[*pb.User].
package protocodec

import (
	"errors"
	"fmt"
	"reflect"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/peercache/peercache/internal/base/codec"
)

// Codec is a peercache.Codec for the message type M, which must be a pointer to
// a generated struct. The zero Codec is ready to use and is safe for concurrent
// use.
//
// Unknown fields are preserved, so members may use different versions of a
// schema. Required fields need not be set. A nil message is decoded as nil.
type Codec[M proto.Message] struct{}

// nilMessage is the encoding of a nil message. It is not a valid message,
// because 0 is not a valid field number.
const nilMessage = "\x00"

// Append appends the encoding of m to dst. It decodes the result to verify it,
// and returns an error unless [proto.Equal] holds for the two messages.
func (c Codec[M]) Append(dst []byte, m M) ([]byte, error) {
	if any(m) == nil || !m.ProtoReflect().IsValid() {
		_, err := newMessage[M]()
		return append(dst, nilMessage...), err
	}
	out, err := proto.MarshalOptions{AllowPartial: true}.MarshalAppend(dst, m)
	if err != nil {
		return dst, err
	}
	decoded, err := c.Decode(out[len(dst):])
	if err != nil {
		return dst, fmt.Errorf("its protobuf encoding cannot be decoded: %w", err)
	}
	if !proto.Equal(m, decoded) {
		return dst, errors.New("protobuf would change the value: the decoded message is not equal to the original")
	}
	return out, nil
}

// Decode returns the message that data encodes. It is an error if data has fields
// and M has none of them.
func (Codec[M]) Decode(data []byte) (m M, err error) {
	if string(data) == nilMessage {
		return m, nil
	}
	if m, err = newMessage[M](); err == nil {
		err = proto.UnmarshalOptions{AllowPartial: true}.Unmarshal(data, m)
	}
	if err == nil && len(data) > 0 && len(m.ProtoReflect().GetUnknown()) == len(data) {
		err = errors.New("protobuf message has none of the fields of the target type")
	}
	return m, err
}

// Check returns an error unless M is a generated message type. peercache.New calls it.
func (Codec[M]) Check() error {
	_, err := newMessage[M]()
	return err
}

// Fingerprint returns a hash of the numbers, names and types of the fields of M, at
// any depth, or 0 if Check fails. A cache uses it to recognize values that were
// loaded with another version of the schema.
func (Codec[M]) Fingerprint() uint32 {
	m, err := newMessage[M]()
	if err != nil {
		return 0
	}
	type message = protoreflect.MessageDescriptor
	return codec.HashGraph(m.ProtoReflect().Descriptor(), func(d message) (_ string, edges []codec.Edge[message]) {
		if d == nil {
			return "scalar", nil
		}
		for i := range d.Fields().Len() {
			f := d.Fields().Get(i)
			name := fmt.Sprintf("%d %s %d %t %t %t",
				f.Number(), f.Name(), f.Kind(), f.IsList(), f.IsMap(), f.HasPresence())
			edges = append(edges, codec.Edge[message]{Name: name, To: f.Message()})
		}
		return "message", edges
	})
}

// newMessage returns an empty message of type M.
func newMessage[M proto.Message]() (m M, err error) {
	defer func() {
		// Only a generated type can describe itself through its zero value.
		if recover() != nil {
			err = fmt.Errorf("%v is not a generated message type", reflect.TypeFor[M]())
		}
	}()
	return m.ProtoReflect().Type().New().Interface().(M), nil
}
