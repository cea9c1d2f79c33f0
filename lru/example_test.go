package lru_test

import (
	"fmt"
	"time"

	"github.com/peercache/peercache/lru"
)

func Example() {
	store := lru.New(lru.Options{MaxBytes: 64 << 20})
	if err := store.Set("greeting", []byte("hello")); err != nil {
		fmt.Println(err)
	}
	value, ok := store.Get("greeting")
	fmt.Printf("%s %t\n", value, ok)
	fmt.Println(store.Delete("greeting"))
	_, ok = store.Get("greeting")
	fmt.Println(ok)
	// Output:
	// hello true
	// true
	// false
}

func ExampleStore_SetTTL() {
	store := lru.New(lru.Options{})
	_ = store.SetTTL("session", []byte("42"), time.Minute)
	value, ok := store.Get("session") // the entry expires after one minute
	fmt.Printf("%s %t\n", value, ok)
	// Output: 42 true
}

func ExampleStore_Append() {
	store := lru.New(lru.Options{})
	_ = store.Set("a", []byte("apple"))
	buf := make([]byte, 0, 64)
	buf, ok := store.Append(buf, "a") // does not allocate
	fmt.Printf("%s %t\n", buf, ok)
	// Output: apple true
}
