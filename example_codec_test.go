package peercache_test

import (
	"bytes"
	"context"
	"encoding/gob"
	"fmt"
	"log"

	"github.com/peercache/peercache"
)

// A gobCodec preserves the concrete type of a number in an interface value.
type gobCodec[V any] struct{}

func (gobCodec[V]) Append(dst []byte, v V) ([]byte, error) {
	b := bytes.NewBuffer(dst)
	err := gob.NewEncoder(b).Encode(v)
	return b.Bytes(), err
}

func (gobCodec[V]) Decode(data []byte) (v V, err error) {
	err = gob.NewDecoder(bytes.NewReader(data)).Decode(&v)
	return v, err
}

// The default codec is JSON. It rejects types and values that it cannot
// preserve. A custom Codec can store them.
func ExampleCodec() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer node.Close()

	type Account struct {
		Name  string
		Limit any
		notes []string
	}
	ada := Account{Name: "Ada", notes: []string{"new"}}
	_, err = peercache.New(node, "accounts", peercache.Options[Account]{})
	fmt.Println(ada.notes, err)

	type Row struct{ Columns []any }
	rows, err := peercache.New(node, "rows", peercache.Options[Row]{})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(rows.Set(ctx, "1", Row{[]any{"Ada", int64(1) << 60}}))

	exact, err := peercache.New(node, "exact", peercache.Options[Row]{Codec: gobCodec[Row]{}})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(exact.Set(ctx, "1", Row{[]any{"Ada", int64(1) << 60}}))
	row, err := exact.Get(ctx, "1")
	fmt.Println(row.Columns[1], err)

	// Output:
	// [new] peercache: New "accounts": values of type peercache_test.Account need Options.Codec: JSON would lose its unexported field notes; set `Codec: cborcodec.Codec[T]{}`, or tag the field `peercache:"-"` if it need not be stored
	// peercache: cache "rows": encode peercache_test.Row: Row.Columns[1]: JSON would change the value: an interface that holds int64 is decoded as float64; use a concrete type
	// <nil>
	// 1152921504606846976 <nil>
}
