package messages

import (
	"reflect"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/runtime/protoimpl"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/test/codecs/messages/opaquepb"
)

// The types in this file stand for the output of other generators. All of them have the
// schema of PriceWithoutDiscount.

// reflectPrice lets the protobuf runtime work on the struct that m points to.
func reflectPrice(m any) protoreflect.Message {
	info := &protoimpl.MessageInfo{
		GoReflectType: reflect.TypeOf(m),
		Desc:          new(opaquepb.PriceWithoutDiscount).ProtoReflect().Descriptor(),
	}
	return info.MessageOf(m)
}

// usual has the layout of generated code if Extra is empty.
type usual[Extra any] struct {
	State struct{} `protogen:"opaque.v1"`
	Cents int64    `protobuf:"varint,1,opt,name=cents"`
	Stock int32    `protobuf:"varint,3,opt,name=stock"`
	Extra Extra

	XXX_raceDetectHookData protoimpl.RaceDetectHookData
	XXX_presence           [1]uint32
	unknownFields          []byte //nolint:unused // The runtime needs it.
}

// sortedBySize does not have its fields in the order of their bits.
type sortedBySize struct {
	State struct{} `protogen:"opaque.v1"`
	Stock int32    `protobuf:"varint,3,opt,name=stock"`
	Cents int64    `protobuf:"varint,1,opt,name=cents"`

	XXX_raceDetectHookData protoimpl.RaceDetectHookData
	XXX_presence           [1]uint32
	unknownFields          []byte //nolint:unused // The runtime needs it.
}

type nextVersion struct {
	State struct{} `protogen:"opaque.v2"`
	Cents int64    `protobuf:"varint,1,opt,name=cents"`
	Stock int32    `protobuf:"varint,3,opt,name=stock"`

	XXX_raceDetectHookData protoimpl.RaceDetectHookData
	XXX_presence           [1]uint32
	unknownFields          []byte //nolint:unused // The runtime needs it.
}

type unknownNumber struct {
	State struct{} `protogen:"opaque.v1"`
	Cents int64    `protobuf:"varint,9,opt,name=cents"`

	XXX_raceDetectHookData protoimpl.RaceDetectHookData
	XXX_presence           [1]uint32
	unknownFields          []byte //nolint:unused // The runtime needs it.
}

// withoutMethods has the fields of a message, but no descriptor.
type withoutMethods opaquepb.PriceWithoutDiscount

func (m *usual[Extra]) ProtoReflect() protoreflect.Message  { return reflectPrice(m) }
func (m *sortedBySize) ProtoReflect() protoreflect.Message  { return reflectPrice(m) }
func (m *nextVersion) ProtoReflect() protoreflect.Message   { return reflectPrice(m) }
func (m *unknownNumber) ProtoReflect() protoreflect.Message { return reflectPrice(m) }

func requireRefused[M any](t *testing.T, m *M) {
	t.Helper()
	const message = "does not know the layout of this protobuf message (use package protocodec)"
	_, _, err := codec.For[*M](nil)
	require.ErrorContains(t, err, message)
	_, err = codec.Clone(struct{ Price *M }{m})
	require.ErrorContains(t, err, message)
}

func TestUnexpectedLayoutIsRefused(t *testing.T) {
	bitmap := [1]uint32{1}
	accepted := &usual[struct{}]{XXX_presence: bitmap}
	require.Equal(t, accepted, convert[*usual[struct{}]](t, accepted))

	requireRefused(t, &usual[uint64]{XXX_presence: bitmap})
	requireRefused(t, &sortedBySize{XXX_presence: bitmap})
	requireRefused(t, &nextVersion{XXX_presence: bitmap})
	requireRefused(t, &unknownNumber{XXX_presence: bitmap})
	requireRefused(t, &withoutMethods{XXX_presence: bitmap})
}

func TestMessageEmbeddedBesideLock(t *testing.T) {
	type locked struct {
		Mutex sync.Mutex
		usual[struct{}]
	}
	written := &locked{XXX_presence: [1]uint32{2}}
	require.NotContains(t, string(encode(t, written)), "XXX_presence")
	require.Equal(t, written, convert[*locked](t, written))
}
