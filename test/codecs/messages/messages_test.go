package messages

import (
	"math"
	"math/rand/v2"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/test/codecs/messages/hybridpb"
	"github.com/peercache/peercache/test/codecs/messages/opaquepb"
	"github.com/peercache/peercache/test/codecs/messages/openpb"
)

func codecFor[V any](t *testing.T) codec.Codec[V] {
	t.Helper()
	c, _, err := codec.For[V](nil)
	require.NoError(t, err)
	return c
}

func encode[V any](t *testing.T, v V) []byte {
	t.Helper()
	data, err := codec.Encode(codecFor[V](t), nil, v)
	require.NoError(t, err)
	return data
}

// convert encodes v with the default codec, and decodes the result as a To.
func convert[To, From any](t *testing.T, v From) To {
	t.Helper()
	got, err := codec.Decode(codecFor[To](t), encode(t, v))
	require.NoError(t, err)
	return got
}

func newMessage[M proto.Message]() (m M) { return m.ProtoReflect().Type().New().Interface().(M) }

// parse returns the message with the given text format.
func parse[M proto.Message](t *testing.T, text string) M {
	t.Helper()
	m := newMessage[M]()
	require.NoError(t, prototext.Unmarshal([]byte(text), m))
	return m
}

func marshal(t *testing.T, m proto.Message) []byte {
	t.Helper()
	data, err := proto.MarshalOptions{AllowPartial: true, Deterministic: true}.Marshal(m)
	require.NoError(t, err)
	return data
}

// overWire returns the message that a client with the type To receives for m, without
// unknown fields.
func overWire[To proto.Message](t *testing.T, m proto.Message) To {
	t.Helper()
	got := newMessage[To]()
	require.NoError(t, proto.UnmarshalOptions{AllowPartial: true, DiscardUnknown: true}.Unmarshal(marshal(t, m), got))
	return got
}

// lazyCopy returns a copy of m whose lazy fields have not been decoded.
func lazyCopy[M proto.Message](t *testing.T, m M) M {
	t.Helper()
	got := newMessage[M]()
	require.NoError(t, proto.UnmarshalOptions{AllowPartial: true}.Unmarshal(marshal(t, m), got))
	return got
}

// requireSame compares two messages by reflection, by their wire format and by their
// generated Has methods.
func requireSame(t *testing.T, want, got proto.Message) {
	t.Helper()
	require.True(t, proto.Equal(want, got), "want %v\ngot  %v", want, got)
	require.Equal(t, marshal(t, want), marshal(t, got))
	for method, has := range reflect.ValueOf(want).Methods() {
		if strings.HasPrefix(method.Name, "Has") {
			gotHas := reflect.ValueOf(got).Method(method.Index)
			require.Equal(t, has.Call(nil)[0].Bool(), gotHas.Call(nil)[0].Bool(), method.Name)
		}
	}
}

// fill sets about half of the fields of m, often to zero.
func fill(r *rand.Rand, m protoreflect.Message, depth int) {
	fields := m.Descriptor().Fields()
	for _, i := range r.Perm(fields.Len()) {
		f := fields.Get(i)
		switch {
		case r.IntN(2) == 0 || (f.Message() != nil && depth == 0):
		case f.IsMap():
			key := randomScalar(r, f.MapKey()).MapKey()
			fill(r, m.Mutable(f).Map().Mutable(key).Message(), depth-1)
		case f.IsList():
			list := m.Mutable(f).List()
			for range r.IntN(3) {
				if f.Message() != nil {
					fill(r, list.AppendMutable().Message(), depth-1)
				} else {
					list.Append(randomScalar(r, f))
				}
			}
		case f.Message() != nil:
			fill(r, m.Mutable(f).Message(), depth-1)
		default:
			m.Set(f, randomScalar(r, f))
		}
	}
}

func randomScalar(r *rand.Rand, f protoreflect.FieldDescriptor) protoreflect.Value {
	n := r.IntN(3)
	return protoreflect.ValueOf(map[protoreflect.Kind]any{
		protoreflect.BoolKind:   n > 0,
		protoreflect.EnumKind:   protoreflect.EnumNumber(n),
		protoreflect.Int32Kind:  int32(n),
		protoreflect.Int64Kind:  int64(n),
		protoreflect.Sint64Kind: int64(-n),
		protoreflect.FloatKind:  float32(n),
		protoreflect.DoubleKind: []float64{0, math.Copysign(0, -1), 2.5}[n],
		protoreflect.StringKind: "ab"[:n],
		protoreflect.BytesKind:  [][]byte{nil, {}, {1}}[n],
	}[f.Kind()])
}

// A row has a message in each position that the codec treats differently.
type row[M any] struct {
	Pointer *M
	Value   M
	private []*M
}

// compareWithWire checks that the default codec converts random messages from one release
// to another as the wire format does.
func compareWithWire[From, To any, F interface {
	*From
	proto.Message
}, T interface {
	*To
	proto.Message
}](t *testing.T) {
	for seed := range uint64(200) {
		random := func(m F) F {
			fill(rand.New(rand.NewPCG(seed, 0)), m.ProtoReflect(), 2)
			return m
		}
		m := random(new(From))
		want := overWire[T](t, m)
		requireSame(t, want, convert[T](t, m))
		requireSame(t, want, convert[T](t, lazyCopy(t, m)))

		clone, err := codec.Clone(lazyCopy(t, m))
		require.NoError(t, err)
		requireSame(t, m, clone)

		written := &row[From]{Pointer: m, private: []*From{lazyCopy(t, m)}}
		random(&written.Value)
		got := convert[*row[To]](t, written)
		for _, part := range []T{got.Pointer, &got.Value, got.private[0]} {
			requireSame(t, want, part)
		}
	}
}

func TestSchemaChangesMatchWireFormat(t *testing.T) {
	t.Run("open", compareWithWire[openpb.ProductV1, openpb.ProductV2])
	t.Run("open rollback", compareWithWire[openpb.ProductV2, openpb.ProductV1])
	t.Run("hybrid", compareWithWire[hybridpb.ProductV1, hybridpb.ProductV2])
	t.Run("hybrid rollback", compareWithWire[hybridpb.ProductV2, hybridpb.ProductV1])
	t.Run("opaque", compareWithWire[opaquepb.ProductV1, opaquepb.ProductV2])
	t.Run("opaque rollback", compareWithWire[opaquepb.ProductV2, opaquepb.ProductV1])
	t.Run("reordered", compareWithWire[opaquepb.Price, opaquepb.PriceReordered])
	t.Run("wide", compareWithWire[opaquepb.WideV1, opaquepb.WideV2])
	t.Run("wide rollback", compareWithWire[opaquepb.WideV2, opaquepb.WideV1])
	t.Run("proto2", compareWithWire[opaquepb.OrderV1, opaquepb.OrderV2])
	t.Run("proto2 rollback", compareWithWire[opaquepb.OrderV2, opaquepb.OrderV1])
	t.Run("proto3", compareWithWire[opaquepb.CartV1, opaquepb.CartV2])
	t.Run("proto3 rollback", compareWithWire[opaquepb.CartV2, opaquepb.CartV1])
}

func TestEmbeddedMessage(t *testing.T) {
	type oldRow struct {
		ID int
		opaquepb.ProductV1
	}
	type newRow struct {
		opaquepb.ProductV2
		ID int
	}
	m := parse[*opaquepb.ProductV1](t, `cents: 0 leaves_oneof: 0 enters_oneof: 1 becomes_eager { stock: 0 }`)
	written := &oldRow{ID: 1}
	require.NoError(t, proto.Unmarshal(marshal(t, m), &written.ProductV1))
	got := convert[*newRow](t, written)
	require.Equal(t, 1, got.ID)
	requireSame(t, overWire[*opaquepb.ProductV2](t, m), &got.ProductV2)
}

// TestStoredFormat pins the encoding, which later releases must be able to read.
func TestStoredFormat(t *testing.T) {
	readable := func(data []byte) string { return string(codec.Readable(codec.NameOf(codec.CBORID), data)) }
	require.Equal(t, `{"xxx_hidden_Cents":1999,"xxx_hidden_Discount":null,"xxx_hidden_Stock":0,"unknownFields":null}`,
		readable(encode(t, parse[*opaquepb.Price](t, `cents: 1999 stock: 0`))))

	const text = `coupon: "" becomes_eager { stock: 0 }`
	require.Equal(t, `[{"xxx_hidden_Coupon":"","xxx_hidden_BecomesEager":{"xxx_hidden_Stock":0}}]`,
		readable(encode(t, []*opaquepb.ProductV1{lazyCopy(t, parse[*opaquepb.ProductV1](t, text))})))
	require.Equal(t, `[{"Coupon":"","BecomesEager":{"Stock":0}}]`,
		readable(encode(t, []*openpb.ProductV1{parse[*openpb.ProductV1](t, text)})))
}

func TestFingerprint(t *testing.T) {
	price := codec.Fingerprint(codecFor[*opaquepb.Price](t))
	require.Equal(t, price, codec.Fingerprint(codecFor[*opaquepb.PriceReordered](t)))
	require.NotEqual(t, price, codec.Fingerprint(codecFor[*opaquepb.PriceWithoutDiscount](t)))

	// These messages have the same names and types, but do not record the same facts.
	implicit := codec.Fingerprint(codecFor[*opaquepb.StockImplicit](t))
	require.NotEqual(t, implicit, codec.Fingerprint(codecFor[*opaquepb.StockExplicit](t)))
	require.NotEqual(t, implicit, codec.Fingerprint(codecFor[*opaquepb.StockInOneof](t)))
}

func TestOneofWithNilPointer(t *testing.T) {
	for _, m := range []*openpb.ProductV1{
		{Offer: &openpb.ProductV1_Bundle{}},
		{Offer: &openpb.ProductV1_RemovedCase{}},
		{Offer: (*openpb.ProductV1_Coupon)(nil)},
	} {
		requireSame(t, overWire[*openpb.ProductV1](t, m), convert[*openpb.ProductV1](t, m))
	}
}

// TestConcurrentReadOfLazyField needs the race detector. Callers share cached messages, and
// the first read of a lazy field writes to its message.
func TestConcurrentReadOfLazyField(t *testing.T) {
	want := parse[*opaquepb.ProductV1](t, `becomes_eager { cents: 1 }`)
	c := codecFor[*opaquepb.ProductV1](t)
	for range 100 {
		m := lazyCopy(t, want)
		var wg sync.WaitGroup
		wg.Go(func() { m.GetBecomesEager() })
		runtime.Gosched() // The reader goes first, without synchronization.
		data, err := c.Append(nil, m)
		wg.Wait()
		require.NoError(t, err)
		got, err := c.Decode(data)
		require.NoError(t, err)
		requireSame(t, want, got)
	}
}

func TestUnknownFieldsAreKept(t *testing.T) {
	want := parse[*opaquepb.Price](t, `cents: 1999 discount: 5`)
	received := new(opaquepb.PriceWithoutDiscount)
	require.NoError(t, proto.Unmarshal(marshal(t, want), received))
	requireSame(t, want, overWire[*opaquepb.Price](t, convert[*opaquepb.PriceWithoutDiscount](t, received)))
}

func TestExtensionIsRefused(t *testing.T) {
	m := parse[*opaquepb.OrderV1](t, `id: 1 [opaquepb.priority]: 2`)
	_, err := codec.Encode(codecFor[*opaquepb.OrderV1](t), nil, m)
	require.ErrorContains(t, err, "it is a protobuf extension (use package protocodec)")
}

func TestMoveToOpaqueAPIEmptiesValue(t *testing.T) {
	m := parse[*openpb.ProductV1](t, `cents: 1999 coupon: "a"`)
	requireSame(t, new(opaquepb.ProductV1), convert[*opaquepb.ProductV1](t, m))
}
