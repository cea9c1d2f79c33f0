package codec

import (
	"encoding/json"
	"math"
	"math/big"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

const notUTF8 = "caf\xe9"

type (
	// anyParts has a field of each kind that JSON may change.
	anyParts struct {
		Name    string
		Tags    []string
		Attrs   map[string]string
		Inner   *anyParts
		Any     any
		Raw     json.RawMessage
		Bytes   []byte
		Array   [2]byte
		Ratio   float64
		Small   float32
		Number  json.Number
		Slice   *[]int
		Far     **int
		When    time.Time
		Text    badText
		Lists   []map[string][]string
		Address map[netip.Addr]string
		Times   map[time.Time]int
		Long    int64
		Longer  uint64
		shown
	}
	shown    struct{ Shown string }
	noString struct{ A, B int }
	badText  struct{ s string }
)

func (b badText) MarshalText() ([]byte, error)     { return []byte(b.s), nil }
func (b *badText) UnmarshalText(data []byte) error { b.s = string(data); return nil }

// Any value that encodes without an error must decode to the same value.
func TestCodecJSONKeepsOrRefuses(t *testing.T) {
	nilSlice, noMap, one := []int(nil), map[string]any(nil), 1
	one1, none := &one, (*int)(nil)
	instant := time.Date(2024, 1, 2, 3, 4, 5, 6, time.UTC)
	cycle := &anyParts{}
	cycle.Inner = cycle
	deep := &anyParts{}
	for range 10_000 {
		deep = &anyParts{Inner: deep}
	}
	codec, _, err := For[anyParts](nil)
	require.NoError(t, err)
	for _, c := range []struct {
		change func(w *anyParts)
		fault  string // expected error text, or empty if the value is accepted
	}{
		{func(w *anyParts) {}, ""},
		{func(w *anyParts) { w.Name = notUTF8 },
			"anyParts.Name: JSON would change the value: the string is not valid UTF-8"},
		{func(w *anyParts) { w.Name = `\ufffd` + "\ufffd<&>\u2028\x00" }, ""},
		{func(w *anyParts) { w.Tags = []string{"a", "b", "c", notUTF8} },
			"anyParts.Tags[3]: JSON would change the value: the string is not valid UTF-8"},
		{func(w *anyParts) { w.Tags = []string{} }, ""},
		{func(w *anyParts) { w.Attrs = map[string]string{} }, ""},
		{func(w *anyParts) { w.Attrs = map[string]string{"a\xff": "1", "a\xfe": "2"} }, "anyParts.Attrs[...]"},
		{func(w *anyParts) { w.Attrs = map[string]string{"k": notUTF8} },
			`anyParts.Attrs[...]: JSON would change the value: the string is not valid UTF-8`},
		{func(w *anyParts) { w.Lists = []map[string][]string{nil, {"k": {"", notUTF8}}} },
			`anyParts.Lists[1][...][1]: JSON would change the value: the string is not valid UTF-8`},
		{func(w *anyParts) { w.Inner = &anyParts{Inner: &anyParts{Name: notUTF8}} },
			"anyParts.Inner.Inner.Name: JSON would change the value: the string is not valid UTF-8"},
		{func(w *anyParts) { w.Inner = &anyParts{Any: 1} },
			"anyParts.Inner.Any: JSON would change the value: an interface that holds int is decoded as"},
		{func(w *anyParts) { w.Shown = notUTF8 },
			"anyParts.shown.Shown: JSON would change the value: the string is not valid UTF-8"},
		{func(w *anyParts) { w.Inner = cycle }, "encountered a cycle"},
		{func(w *anyParts) { w.Inner = deep }, "exceeded max depth"},
		{func(w *anyParts) { w.Any = notUTF8 },
			"anyParts.Any: JSON would change the value: the string is not valid UTF-8"},
		{func(w *anyParts) {
			w.Any = []any{"a", 1.5, true, nil, map[string]any{"k": []any{}, "l": map[string]any{}}}
		}, ""},
		{func(w *anyParts) { w.Any = math.Copysign(0, -1) }, ""},
		{func(w *anyParts) { w.Any = int64(math.MaxInt64) },
			"anyParts.Any: JSON would change the value: an interface that holds int64 is decoded as"},
		{func(w *anyParts) { w.Any = uint64(math.MaxUint64) },
			"anyParts.Any: JSON would change the value: an interface that holds uint64 is decoded as"},
		{func(w *anyParts) { w.Any = float32(1) },
			"anyParts.Any: JSON would change the value: an interface that holds float32 is decoded as"},
		{func(w *anyParts) { w.Any = []byte("x") },
			"anyParts.Any: JSON would change the value: an interface that holds []uint8 is decoded as"},
		{func(w *anyParts) { w.Any = []string{} },
			"anyParts.Any: JSON would change the value: an interface that holds []string is decoded as"},
		{func(w *anyParts) { w.Any = namedString("x") },
			"anyParts.Any: JSON would change the value: an interface that holds codec.namedString is decoded as"},
		{func(w *anyParts) { w.Any = noString{} },
			"anyParts.Any: JSON would change the value: an interface that holds codec.noString is decoded as"},
		{func(w *anyParts) { w.Any = time.Now() },
			"anyParts.Any: JSON would change the value: an interface that holds time.Time is decoded as"},
		{func(w *anyParts) { w.Any = make(chan int) }, "anyParts.Any: cannot be encoded as JSON"},
		{func(w *anyParts) { w.Any = json.Number("1") },
			"anyParts.Any: JSON would change the value: an interface that holds json.Number is decoded as"},
		{func(w *anyParts) { w.Any = []any(nil) },
			"anyParts.Any: JSON would change the value: " +
				"an interface that holds []interface {} is decoded as <nil>"},
		{func(w *anyParts) { w.Any = noMap },
			"anyParts.Any: JSON would change the value: " +
				"an interface that holds map[string]interface {} is decoded as <nil>"},
		{func(w *anyParts) { w.Any = []any{1.0, map[string]any{"k": []any{0.0, 7}}} },
			`anyParts.Any[1][...][1]: JSON would change the value: an interface that holds int is decoded as`},
		{func(w *anyParts) { w.Any = map[string]any{notUTF8: 1.0} },
			`anyParts.Any[...]: JSON would change the value: the map key is not valid UTF-8`},
		{func(w *anyParts) { w.Any = []any{math.NaN()} }, "anyParts.Any[0]: cannot be encoded as JSON"},
		{func(w *anyParts) { w.Raw = json.RawMessage(`{"a":"\ufffd` + notUTF8 + `"}`) }, ""},
		{func(w *anyParts) { w.Bytes = []byte{} }, ""},
		{func(w *anyParts) { w.Bytes = []byte(notUTF8) }, ""},
		{func(w *anyParts) { w.Array = [2]byte{0xff, 1} }, ""},
		{func(w *anyParts) { w.Ratio = math.SmallestNonzeroFloat64 }, ""},
		{func(w *anyParts) { w.Small = math.MaxFloat32 }, ""},
		{func(w *anyParts) { w.Ratio = math.Inf(-1) }, "anyParts.Ratio: cannot be encoded as JSON"},
		{func(w *anyParts) { w.Number = "" },
			"anyParts.Number: JSON would change the value: the decoded json.Number differs"},
		{func(w *anyParts) { w.Number = "12345678901234567890.10" }, ""},
		{func(w *anyParts) { w.Slice = &nilSlice },
			"anyParts.Slice: JSON would change the value: a non-nil *[]int is decoded as nil"},
		{func(w *anyParts) { w.Slice = &[]int{} }, ""},
		{func(w *anyParts) { w.Far = &none },
			"anyParts.Far: JSON would change the value: a non-nil **int is decoded as nil"},
		{func(w *anyParts) { w.Far = &one1 }, ""},
		{func(w *anyParts) { w.When = time.Date(2024, 1, 2, 3, 4, 5, 6, time.UTC) }, ""},
		{func(w *anyParts) { w.When = time.Date(20240, 1, 2, 3, 4, 5, 6, time.UTC) },
			"anyParts.When: cannot be encoded as JSON"},
		{func(w *anyParts) { w.Text = badText{"text"} }, ""},
		{func(w *anyParts) { w.Text = badText{notUTF8} },
			"anyParts.Text.s: JSON would change the value: the string is not valid UTF-8"},
		{func(w *anyParts) { w.Address = map[netip.Addr]string{netip.MustParseAddr("::1"): notUTF8} },
			"anyParts.Address[...]: JSON would change the value: the string is not valid UTF-8"},
		{func(w *anyParts) { w.Long, w.Longer = math.MinInt64, math.MaxUint64 }, ""},
		{func(w *anyParts) { w.Times = map[time.Time]int{instant: 1, instant.Add(1): 2} }, ""},
		{func(w *anyParts) {
			w.Times = map[time.Time]int{instant: 1, instant.In(time.FixedZone("", 0)): 2}
		}, "anyParts.Times"},
	} {
		w := anyParts{Number: "0", Raw: json.RawMessage("null")}
		c.change(&w)
		data, err := Encode(codec, []byte("before"), w)
		if c.fault != "" {
			require.ErrorContains(t, err, c.fault)
			require.Equal(t, "before", string(data))
			continue
		}
		require.NoError(t, err)
		got, err := Decode(codec, data[len("before"):])
		require.NoError(t, err)
		require.Equal(t, w, got)
	}
}

func encodeErrorOf[V any](t *testing.T, v V) string {
	t.Helper()
	codec, id, err := For[V](nil)
	require.NoError(t, err)
	require.Equal(t, JSONID, id)
	_, err = Encode(codec, nil, v)
	require.Error(t, err)
	_, text, _ := strings.Cut(err.Error(), "encode ")
	return text
}

// The path in an error starts with the name of the value's type, if the type is
// named.
func TestCodecJSONPaths(t *testing.T) {
	const bad = ": JSON would change the value: the string is not valid UTF-8; make it a []byte, or " + useCBOR
	name := notUTF8
	empty := map[string]int(nil)
	require.Equal(t, "*string"+bad, encodeErrorOf(t, &name))
	require.Equal(t, "[]string: [1]"+bad, encodeErrorOf(t, []string{"", notUTF8}))
	require.Equal(t, `map[string]codec.shown: [...].Shown`+bad, encodeErrorOf(t, map[string]shown{"k": {notUTF8}}))
	require.Equal(t, "*codec.shown: shown.Shown"+bad, encodeErrorOf(t, &shown{notUTF8}))
	require.Equal(t, "[]codec.namedString: [0]"+bad, encodeErrorOf(t, []namedString{notUTF8}))
	require.Equal(t, "map[int]string: [...]"+bad, encodeErrorOf(t, map[int]string{7: notUTF8}))
	require.Contains(
		t,
		encodeErrorOf(t, &empty),
		"*map[string]int: JSON would change the value: a non-nil *map[string]int is decoded as nil",
	)
	require.Contains(
		t,
		encodeErrorOf(t, map[string]any{"n": 1}),
		`[...]: JSON would change the value: an interface that holds int is decoded as`,
	)
	require.Contains(
		t,
		encodeErrorOf(t, []any{1.0, int64(1)}),
		`[1]: JSON would change the value: an interface that holds int64 is decoded as`,
	)
	require.Contains(
		t,
		encodeErrorOf(t, map[string]*big.Int{notUTF8: nil}),
		`[...]: JSON would change the value: the map key is not valid UTF-8`,
	)
}

// Data that is dropped deliberately by a struct tag is not an error.
func TestCodecJSONTags(t *testing.T) {
	type tagged struct {
		Dropped int                `peercache:"-"`
		Omitted []int              `json:",omitempty"`
		Zero    []int              `json:",omitzero"`
		Map     map[string]int     `json:",omitempty"`
		Quoted  int64              `json:",string"`
		Pointer *struct{ A []int } `json:"p,omitempty"`
	}
	codec, _, err := For[tagged](nil)
	require.NoError(t, err)
	data, err := Encode(
		codec,
		nil,
		tagged{Dropped: 1, Omitted: []int{}, Zero: []int{}, Map: map[string]int{}, Quoted: math.MaxInt64},
	)
	require.NoError(t, err)
	got, err := Decode(codec, data)
	require.NoError(t, err)
	require.Equal(t, tagged{Omitted: []int{}, Zero: []int{}, Map: map[string]int{}, Quoted: math.MaxInt64}, got)
}

// A database driver writes NULL for a nil field, but not for an empty field or "null".
func TestCodecJSONKeepsNilAndEmptyFields(t *testing.T) {
	type plain struct {
		List  []int          `json:"list,omitempty"`
		Bytes []byte         `json:",omitempty"`
		Map   map[string]int `json:",omitempty"`
	}
	type row struct {
		Raw json.RawMessage
		ID  int64
		plain
		Next   *row
		Rows   []row             `json:",omitempty"`
		ByID   map[int]row       `json:",omitempty"`
		ByName map[string][1]row `json:",omitempty"`
	}
	empty := plain{[]int{}, []byte{}, map[string]int{}}
	require.Equal(t, empty, requireAccepted(t, empty))
	rows := []row{{}, {Raw: json.RawMessage("null")}, {ID: math.MaxInt64, plain: empty, Rows: []row{}}}
	for _, r := range rows {
		require.Equal(t, r, requireAccepted(t, r))
		v := &row{Next: &r, Rows: rows, ByID: map[int]row{-1: r}, ByName: map[string][1]row{`<"é`: {r}}}
		require.Equal(t, v, requireAccepted(t, v))
	}
	data, err := newJSONCodec[row]().Append([]byte("prefix"), row{plain: plain{List: []int{}}})
	require.NoError(t, err)
	require.Equal(t, `prefix{"ID":0,"Next":null,"list":[]}`, string(data))

	odd := struct {
		Ignored []int `json:"a€,omitempty"`
		Valid   []int `json:"$a b,omitempty"`
	}{[]int{}, []int{}}
	require.Equal(t, odd, requireAccepted(t, odd))

	// Omitting Raw would make the embedded pointer nil.
	type Inner struct{ Raw json.RawMessage }
	type outer struct{ *Inner }
	requireRefused(t, outer{&Inner{}}, "is decoded as nil; "+useCBOR)

	type excluded struct {
		Raw json.RawMessage `peercache:"-"`
	}
	require.Zero(t, requireAccepted(t, excluded{json.RawMessage("1")}))
	type excludedStruct struct {
		Part Inner `peercache:"-"`
	}
	require.Zero(t, requireAccepted(t, excludedStruct{}))

	// The decoded key is not == to the original key.
	for _, r := range requireAccepted(t, map[time.Time]row{time.Now(): rows[2]}) {
		require.Equal(t, rows[2], r)
	}

	// The codec preserves a nil RawMessage by omitting its field, which is
	// impossible in a slice, a map or the output of MarshalJSON.
	const becomesNull = "is decoded as the text null"
	requireRefused(t, []json.RawMessage{nil}, becomesNull)
	requireRefused(t, map[string]json.RawMessage{"k": nil}, becomesNull)
	requireRefused(t, marshaledRow{}, becomesNull)
	requireAccepted(t, marshaledRow{json.RawMessage("null")})
}

type marshaledRow struct{ Raw json.RawMessage }

func (r marshaledRow) MarshalJSON() ([]byte, error) { return json.Marshal([]any{r.Raw}) }

func (r *marshaledRow) UnmarshalJSON(text []byte) error {
	var list [1]json.RawMessage
	err := json.Unmarshal(text, &list)
	r.Raw = list[0]
	return err
}

// A decoded time must have the same instant and zone offset as the original.
func TestCodecTimes(t *testing.T) {
	now := time.Now().In(time.FixedZone("here", 3600))
	type at struct{ At time.Time }
	codec, _, err := For[at](nil)
	require.NoError(t, err)
	data, err := Encode(codec, nil, at{now})
	require.NoError(t, err)
	got, err := Decode(codec, data)
	require.NoError(t, err)
	require.True(t, now.Equal(got.At))
	_, offset := got.At.Zone()
	require.Equal(t, 3600, offset)
}

// Checking a value whose strings are valid must add at most one allocation to
// the JSON encoding.
func TestCodecJSONAllocations(t *testing.T) {
	long.Test(t)
	codec, _, err := For[plainUser](nil)
	require.NoError(t, err)
	dst := make([]byte, 0, 4096)
	user := newPlainUser()
	w := jsonAppender{out: dst}
	baseline := testing.AllocsPerRun(100, func() {
		v := user
		w.out = dst
		e := json.NewEncoder(&w)
		e.SetEscapeHTML(false)
		_ = e.Encode(&v)
	})
	require.LessOrEqual(t, testing.AllocsPerRun(100, func() { _, _ = Encode(codec, dst, user) }), baseline+1)
}

type plainUser struct {
	ID      int64
	Name    string
	Mail    string
	Tags    []string
	Attrs   map[string]string
	Created time.Time
}

func newPlainUser() plainUser {
	return plainUser{
		ID: 42, Name: "Ada Lovelace", Mail: "ada@example.com", Tags: []string{"admin", "staff", "early"},
		Attrs: map[string]string{"lang": "en", "zone": "eu"}, Created: time.Date(2024, 1, 2, 3, 4, 5, 6, time.UTC),
	}
}

func BenchmarkCodecJSONAppend(b *testing.B) {
	bench := func(name string, f func(dst []byte) ([]byte, error)) {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			dst := make([]byte, 0, 64<<10)
			for b.Loop() {
				if _, err := f(dst); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
	users, _, _ := For[plainUser](nil)
	user := newPlainUser()
	bench("struct", func(dst []byte) ([]byte, error) { return Encode(users, dst, user) })
	lists, _, _ := For[[]plainUser](nil)
	list := make([]plainUser, 100)
	for i := range list {
		list[i] = user
	}
	bench("list", func(dst []byte) ([]byte, error) { return Encode(lists, dst, list) })
	trees, _, _ := For[plain](nil)
	tree := plain{Name: "x", Tags: []string{"a", "b"}, Next: &plain{Name: "y", Next: &plain{Any: []any{1.0, "x"}}}}
	bench("any in structs", func(dst []byte) ([]byte, error) { return Encode(trees, dst, tree) })
	maps, _, _ := For[map[string]any](nil)
	doc := map[string]any{
		"name": "Ada",
		"n":    42.0,
		"tags": []any{"a", "b"},
		"more": map[string]any{"x": true, "y": nil},
	}
	bench("map of any", func(dst []byte) ([]byte, error) { return Encode(maps, dst, doc) })
}
