package snapshot_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/snapshot"
)

func ExampleOpen() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		panic(err)
	}
	defer node.Close()
	stock, err := peercache.New(node, "stock", peercache.Options[int]{})
	if err != nil {
		panic(err)
	}
	if err := stock.Set(ctx, "apples", 12); err != nil {
		panic(err)
	}
	var file bytes.Buffer
	if _, err := node.Snapshot(ctx, &file, snapshot.Options{}); err != nil {
		panic(err)
	}

	r, err := snapshot.Open(&file) // reading a snapshot does not need a node
	if err != nil {
		panic(err)
	}
	for e, err := range r.Entries() {
		if err != nil {
			panic(err) // the file is truncated or corrupt
		}
		fmt.Printf("%s/%s: %s\n", e.Cache, e.Key, e.Value)
	}
	// Output: stock/apples: 12
}

// Verify detects a damaged backup before it is needed.
func ExampleVerify() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		panic(err)
	}
	defer node.Close()
	stock, err := peercache.New(node, "stock", peercache.Options[int]{})
	if err != nil {
		panic(err)
	}
	if err := stock.Set(ctx, "apples", 12); err != nil {
		panic(err)
	}
	var file bytes.Buffer
	if _, err := node.Snapshot(ctx, &file, snapshot.Options{}); err != nil {
		panic(err)
	}

	data := file.Bytes()
	info, err := snapshot.Verify(bytes.NewReader(data))
	fmt.Println(info.Entries, err)
	_, err = snapshot.Verify(bytes.NewReader(data[:len(data)-1]))
	var damage *snapshot.Damage
	fmt.Println(errors.As(err, &damage))
	// Output:
	// 1 <nil>
	// true
}
