package main

import (
	"math"
	"math/rand/v2"
)

// A workload generates a synthetic access trace. Its keys are integers that are
// small enough to index a slice.
type workload struct {
	name     string
	generate func(length int) []uint32
}

const (
	popularKeys    = 100_000 // size of the Zipf-distributed key set
	firstOneHitKey = 1 << 20 // first of the keys that are read only once
	firstLoopKey   = 1 << 19 // first of the keys that are read in a loop
)

func workloads() []workload {
	zipfOf := func(seed uint64, s float64, keys uint64) func() uint32 {
		z := rand.NewZipf(rand.New(rand.NewPCG(seed, 1)), s, 1, keys-1)
		return func() uint32 { return uint32(z.Uint64()) }
	}
	scan := func(name string, s float64) workload {
		return workload{name, func(length int) []uint32 {
			next := zipfOf(7, s, popularKeys)
			once := uint32(firstOneHitKey)
			return generateTrace(length, func(i int) uint32 {
				if i%12_000 < 9000 {
					return next()
				}
				once++
				return once
			})
		}}
	}
	return []workload{
		{"zipf 1.01", func(length int) []uint32 {
			next := zipfOf(3, 1.01, popularKeys)
			return generateTrace(length, func(int) uint32 { return next() })
		}},
		scan("zipf 1.01 and scans", 1.01),
		scan("zipf 1.1 and scans", 1.1),
		scan("zipf 1.3 and scans", 1.3),
		{"zipf and variable scans", func(length int) (out []uint32) {
			next := zipfOf(4, 1.05, popularKeys)
			r := rand.New(rand.NewPCG(4, 2))
			once := uint32(firstOneHitKey)
			for len(out) < length {
				out = append(out, generateTrace(20_000, func(int) uint32 { return next() })...)
				scanLength := int(math.Pow(10, 1+4*r.Float64()))
				out = append(out, generateTrace(scanLength, func(int) uint32 { once++; return once })...)
			}
			return out[:length]
		}},
		{"changing working set", func(length int) []uint32 {
			next := zipfOf(6, 1.05, popularKeys/2)
			return generateTrace(length, func(i int) uint32 { return next() + uint32(i/100_000)*popularKeys/2 })
		}},
		{"zipf and loop", func(length int) []uint32 {
			next := zipfOf(9, 1.05, popularKeys/2)
			return generateTrace(length, func(i int) uint32 {
				if i%3 == 0 {
					return firstLoopKey + uint32(i/3%20_000)
				}
				return next()
			})
		}},
		{"loop", func(length int) []uint32 {
			return generateTrace(length, func(i int) uint32 { return uint32(i % (length / 10)) })
		}},
		{"files", files},
		{"shifting hot set", func(length int) []uint32 {
			next := zipfOf(9, 1.05, popularKeys/2)
			return generateTrace(length, func(i int) uint32 { return next() + uint32(i/100_000)*500 })
		}},
		{"one-hit wonders", func(length int) []uint32 {
			next := zipfOf(5, 1.05, popularKeys)
			coin := rand.New(rand.NewPCG(5, 2))
			once := uint32(firstOneHitKey)
			return generateTrace(length, func(int) uint32 {
				if coin.IntN(2) == 0 {
					return next()
				}
				once++
				return once
			})
		}},
	}
}

// files returns a trace that simulates reading whole files block by block. The
// files are chosen from a Zipf distribution, so the trace mixes loops and scans
// of many lengths.
func files(length int) (out []uint32) {
	const count, minBlocks, maxBlocks = 40, 1000, 30_000
	r := rand.New(rand.NewPCG(2, 1))
	var first, sizes [count]int
	for i, at := 0, 0; i < count; i++ {
		first[i] = at
		sizes[i] = int(minBlocks * math.Pow(maxBlocks/minBlocks, r.Float64()))
		at += sizes[i]
	}
	next := rand.NewZipf(r, 1.05, 1, count-1)
	for len(out) < length {
		file := next.Uint64()
		for block := range sizes[file] {
			out = append(out, uint32(first[file]+block))
		}
	}
	return out[:length]
}

func generateTrace(length int, next func(i int) uint32) []uint32 {
	out := make([]uint32, length)
	for i := range out {
		out[i] = next(i)
	}
	return out
}
