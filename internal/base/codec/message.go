package codec

import (
	"errors"
	"reflect"
	"strconv"
	"strings"
)

// This file stores generated protobuf messages. As in the wire format, a field has a value
// in the encoding if and only if it is set, and the cases of a oneof are ordinary fields.
// The decoder rebuilds the message's own record of the fields that are set.
//
// That record cannot be stored. With the opaque API, it is a bitmap in which a field's bit
// follows from its position in the schema, and another release may change that position.
//
// The protobuf runtime is called by reflection, so that programs without messages do not
// link it. Method names must be constants, or else the linker keeps all exported methods.

var (
	errMessageLayout = errors.New("the default codec does not know the layout of this protobuf message " +
		"(use package protocodec)")
	errExtension = errors.New("it is a protobuf extension (use package protocodec)")
)

const (
	bitmapField    = "XXX_presence"
	lazyField      = "XXX_lazyUnmarshalInfo" // wire format of the fields that are not decoded yet
	raceField      = "XXX_raceDetectHookData"
	extensionField = "extensionFields"
	hiddenPrefix   = "xxx_hidden_" // of the fields of a message with the opaque API
)

// A presence says how a protobuf message records that a field is set. The zero presence
// describes a field that is set unless it is zero.
type presence struct {
	// For a case of a oneof:
	oneof   string       // name in the schema
	wrapper reflect.Type // pointer to the struct that holds the case

	// For a field with a bit in the bitmap:
	bitmap     []int // index of the bitmap in the message
	bit        int
	descriptor reflect.Value // protoreflect.FieldDescriptor

	// unsetIfEmpty is true for a field of type []byte with implicit presence.
	unsetIfEmpty bool
}

// label describes p for a fingerprint. It does not depend on the order of fields.
func (p *presence) label() string {
	switch {
	case p == nil:
		return ""
	case p.wrapper != nil:
		return " in " + p.oneof
	case p.bitmap != nil:
		return " with bit"
	}
	return ""
}

// messageOf returns the message that declares the field f of the addressable struct v. It
// differs from v if v embeds the message.
func (f *field) messageOf(v reflect.Value) reflect.Value {
	return exposed(v.FieldByIndex(f.index[:len(f.index)-1]))
}

// wordOf returns the word of the bitmap of message that holds the bit of p.
func (p *presence) wordOf(message reflect.Value) (word reflect.Value, mask uint64) {
	return message.FieldByIndex(p.bitmap).Index(p.bit / 32), 1 << (p.bit % 32)
}

// get returns the value of the protobuf field f of v, and reports whether the field is set.
// The value of a field that is set is never nil.
func (f *field) get(v reflect.Value) (value reflect.Value, isSet bool) {
	p := f.presence
	value = f.of(v)
	switch {
	case p.wrapper != nil:
		if value.IsNil() || value.Elem().Type() != p.wrapper || value.Elem().IsNil() {
			return value, false
		}
		value = value.Elem().Elem().Field(0)
	case p.bitmap != nil:
		message := f.messageOf(v)
		if word, mask := p.wordOf(message); word.Uint()&mask == 0 {
			return value, false
		}
		if f.op == opPointer {
			value = p.loadLazy(message, value)
		}
	case p.unsetIfEmpty:
		return value, value.Len() > 0
	case value.CanInt(): // isOmitted keeps the zero of an enum with marshal methods.
		return value, value.Int() != 0
	default:
		return value, !f.isOmitted(value)
	}
	switch {
	case value.Kind() == reflect.Pointer && value.IsNil():
		return reflect.New(f.typ.Elem()), true
	case value.Kind() == reflect.Slice && value.IsNil():
		return reflect.MakeSlice(f.typ, 0, 0), true
	}
	return value, true
}

// loadLazy returns the value of ptr, which is a field of message that is set. A lazy field
// is nil until its first read decodes it, and another goroutine may be reading it.
func (p *presence) loadLazy(message, ptr reflect.Value) reflect.Value {
	if value := loadPointer(ptr); !value.IsNil() {
		return value
	}
	protoReflect(message).MethodByName("Get").Call([]reflect.Value{p.descriptor})
	return loadPointer(ptr)
}

// set marks the protobuf field f of v as set, and returns the variable for its value.
func (f *field) set(v reflect.Value) reflect.Value {
	switch p := f.presence; {
	case p.wrapper != nil:
		wrapper := reflect.New(p.wrapper.Elem())
		f.of(v).Set(wrapper)
		return wrapper.Elem().Field(0)
	case p.bitmap != nil:
		word, mask := p.wordOf(f.messageOf(v))
		word.SetUint(word.Uint() | mask)
	}
	return f.of(v)
}

// protoReflect returns the protoreflect.Message of an addressable message.
func protoReflect(message reflect.Value) reflect.Value {
	return message.Addr().MethodByName("ProtoReflect").Call(nil)[0]
}

// messageFields returns the fields under which the field f of message is stored. plain
// describes f as a field of an ordinary struct.
func (c compiler) messageFields(message *layout, f reflect.StructField, plain field) []field {
	switch {
	case f.Name == bitmapField || f.Name == lazyField:
		return nil
	case f.Name == extensionField && plain.op == opMap:
		refused := &layout{typ: f.Type.Elem(), refusal: errExtension}
		plain.layout = &layout{typ: f.Type, op: opMap, key: plain.layout.key, elem: refused}
	case f.Tag.Get("protobuf") != "":
		p := message.bits[f.Name]
		p.unsetIfEmpty = isBytes(f.Type) && hasImplicitPresence(message.typ, f)
		plain.presence = &p
	case f.Tag.Get("protobuf_oneof") != "":
		if cases := c.oneofCases(message.typ, f, plain); len(cases) > 0 {
			return cases
		}
	}
	return []field{plain}
}

// oneofCases returns a field for each case of the oneof f of the message t. A case has the
// name that it would have outside the oneof.
func (c compiler) oneofCases(t reflect.Type, f reflect.StructField, oneof field) (cases []field) {
	info := protoReflect(reflect.New(t).Elem()).Elem().MethodByName("ProtoMessageInfo")
	if !info.IsValid() {
		return nil
	}
	wrappers, _ := info.Call(nil)[0].Elem().FieldByName("OneofWrappers").Interface().([]any)
	for _, w := range wrappers {
		wrapper := reflect.TypeOf(w)
		if !wrapper.Implements(f.Type) {
			continue
		}
		held := wrapper.Elem().Field(0)
		name := held.Name
		if strings.HasPrefix(f.Name, hiddenPrefix) {
			name = hiddenPrefix + name
		}
		cases = append(cases, field{
			layout: c.compile(held.Type, public), index: oneof.index, exported: oneof.exported,
			name: name, path: oneof.path + "." + held.Name,
			presence: &presence{oneof: f.Tag.Get("protobuf_oneof"), wrapper: wrapper},
		})
	}
	return cases
}

// hasOpaqueAPI reports whether t is, or is defined as, a message with the opaque API.
func hasOpaqueAPI(t reflect.Type) bool {
	return hasField(t, func(f reflect.StructField) bool {
		return f.Name == bitmapField || strings.HasPrefix(f.Tag.Get("protogen"), "opaque.")
	})
}

// presenceBits returns, by Go name, the fields of the opaque message t that have a bit.
//
// The generated accessors number the bits by the order of the struct's fields, in which a
// oneof counts once. presenceBits lets the protobuf runtime set each field of an empty
// message, and returns errMessageLayout unless it sets that bit or none.
func presenceBits(t reflect.Type) (bits map[string]presence, err error) {
	defer func() {
		if recover() != nil { // t lacks a method or field of generated code.
			err = errMessageLayout
		}
	}()
	if !isMessage(t) || t.Field(0).Tag.Get("protogen") != "opaque.v1" {
		return nil, errMessageLayout
	}
	bitmap, hasBitmap := t.FieldByName(bitmapField)
	bits = make(map[string]presence)
	position := 0
	for f := range t.Fields() {
		if f.Tag.Get("protobuf") == "" && f.Tag.Get("protobuf_oneof") == "" {
			if !isKnownInternal(f) {
				return nil, errMessageLayout
			}
			continue
		}
		if hasBitmap && f.Tag.Get("protobuf") != "" {
			message := reflect.New(t).Elem()
			p := presence{bitmap: bitmap.Index, bit: position, descriptor: setField(message, f)}
			if word, mask := p.wordOf(message); word.Uint() == mask {
				bits[f.Name] = p
				word.SetZero()
			}
			if !message.FieldByIndex(bitmap.Index).IsZero() {
				return nil, errMessageLayout
			}
		}
		position++
	}
	return bits, nil
}

// isKnownInternal reports whether the codec knows the purpose of f, which is a field of an
// opaque message and is not in the schema.
func isKnownInternal(f reflect.StructField) bool {
	switch f.Name {
	case "state", "sizeCache", "unknownFields", extensionField, lazyField, raceField:
		return true
	case bitmapField:
		return f.Type.Kind() == reflect.Array && f.Type.Elem().Kind() == reflect.Uint32
	}
	return f.Type.Size() == 0
}

// setField sets the field f of message to an empty value, and returns its descriptor.
func setField(message reflect.Value, f reflect.StructField) reflect.Value {
	m := protoReflect(message)
	descriptor := descriptorOf(m, f)
	value := m.MethodByName("NewField").Call([]reflect.Value{descriptor})[0]
	m.MethodByName("Set").Call([]reflect.Value{descriptor, value})
	return descriptor
}

// hasImplicitPresence reports whether the schema of the message t says that its field f is unset
// when it is empty. It returns false if t is not generated code.
func hasImplicitPresence(t reflect.Type, f reflect.StructField) bool {
	defer func() { _ = recover() }()
	descriptor := descriptorOf(protoReflect(reflect.New(t).Elem()), f)
	return !descriptor.MethodByName("HasPresence").Call(nil)[0].Bool()
}

// descriptorOf returns the protoreflect.FieldDescriptor of the field f of the protoreflect.Message m.
func descriptorOf(m reflect.Value, f reflect.StructField) reflect.Value {
	fields := m.MethodByName("Descriptor").Call(nil)[0].MethodByName("Fields").Call(nil)[0]
	byNumber := fields.MethodByName("ByNumber")
	number, _ := strconv.Atoi(strings.Split(f.Tag.Get("protobuf"), ",")[1]) // No field has the number 0.
	return byNumber.Call([]reflect.Value{reflect.ValueOf(number).Convert(byNumber.Type().In(0))})[0]
}
