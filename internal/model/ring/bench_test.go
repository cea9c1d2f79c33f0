package ring

import (
	"fmt"
	"strconv"
	"testing"
)

func BenchmarkRingLookup(b *testing.B) {
	tb := New(1, 2, ringMembers(30, 1))
	keyspace := Keyspace("users")
	keys := make([]string, 1024)
	for i := range keys {
		keys[i] = fmt.Sprintf("user:%d", i)
	}
	b.ReportAllocs()
	i := 0
	sum := 0
	for b.Loop() {
		sum += int(tb.Owners(ShardOf(keyspace, keys[i&1023]))[0])
		i++
	}
	_ = sum
}

func BenchmarkRingTable(b *testing.B) {
	for _, n := range []int{3, 30, 100, 500, 1000} {
		members := ringMembers(n, 1)
		b.Run(strconv.Itoa(n), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				New(1, 2, members)
			}
		})
	}
}
