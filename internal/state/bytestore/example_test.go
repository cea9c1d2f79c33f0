package bytestore_test

import (
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/peercache/peercache/internal/state/bytestore"
)

// key builds a Key the way a cluster node does. The hash covers the namespace
// and name, and the shard is derived from the hash.
func key(ns uint32, name string) bytestore.Key {
	h := xxhash.Sum64String(fmt.Sprint(ns, "/", name))
	return bytestore.Key{Hash: h, Namespace: ns, Shard: uint16(h % 16), Name: name}
}

func ExampleStore_Apply() {
	store := bytestore.New(bytestore.Options{})
	k := key(1, "counter")
	value := []byte{0}
	for range 3 {
		_, _ = store.Apply(&k, &bytestore.Meta{}, value, func(old bytestore.Existing) bytestore.Action {
			if old.Exists {
				value[0] = old.Value[0] + 1
			}
			return bytestore.Put
		})
	}
	fmt.Println(value[0])
	// Output: 2
}

func ExampleStore_Iterate() {
	store := bytestore.New(bytestore.Options{Shards: 16})
	for _, name := range []string{"a", "b", "c"} {
		k := key(1, name)
		k.Shard = 7
		_ = store.Put(k, bytestore.Meta{}, []byte("value of "+name))
	}
	n := 0
	for it := store.Iterate(7); it.Next(); {
		n++
	}
	fmt.Println(n, "entries")
	fmt.Println(store.DropShard(7), "dropped")
	// Output:
	// 3 entries
	// 3 dropped
}

func ExampleStore_SetNamespaceLimit() {
	store := bytestore.New(bytestore.Options{MaxBytes: 16 << 20})
	store.SetNamespaceLimit(1, 100<<10)
	for i := range 5000 {
		_ = store.Put(key(1, fmt.Sprint(i)), bytestore.Meta{}, make([]byte, 100))
		_ = store.Put(key(2, fmt.Sprint(i)), bytestore.Meta{}, make([]byte, 100))
	}
	limited := store.NamespaceStats(1)
	free := store.NamespaceStats(2)
	fmt.Println(limited.Bytes <= limited.MaxBytes, limited.Entries < 1000, free.Entries)
	// Output: true true 5000
}

func ExampleOptions() {
	store := bytestore.New(bytestore.Options{
		MaxBytes: 1 << 20,
		OnEvict: func(e bytestore.Entry, reason bytestore.Reason) {
			if e.Shard == 0 && string(e.Bytes) == "first" {
				fmt.Printf("%s was %v\n", e.Bytes, reason)
			}
		},
	})
	_ = store.Set("first", nil)
	for i := range 10_000 {
		_ = store.Set(fmt.Sprint(i), make([]byte, 100))
	}
	fmt.Println(store.Bytes() <= 1<<20)
	// Output:
	// first was evicted
	// true
}
