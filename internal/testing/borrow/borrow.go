// Package borrow tests that calls do not keep their arguments. It imitates
// frameworks such as Fiber, which reuse the memory of their strings.
package borrow

import (
	"runtime"
	"unsafe"
	"weak"
)

// A Lender creates arguments whose memory it later overwrites. The zero value is
// ready to use. It is not safe for concurrent use.
type Lender struct {
	buffers [][]byte
	loans   []loan
}

type loan struct {
	text   string
	memory weak.Pointer[byte]
}

// Bytes returns a copy of s that is valid until the next call of Overwrite.
func (l *Lender) Bytes(s string) []byte {
	// The runtime combines allocations below 16 bytes, which would mislead Kept.
	b := append(make([]byte, 0, len(s)+16), s...)
	l.buffers = append(l.buffers, b)
	l.loans = append(l.loans, loan{s, weak.Make(unsafe.SliceData(b))})
	return b
}

// String is like Bytes, but returns a string.
func (l *Lender) String(s string) string { return unsafe.String(unsafe.SliceData(l.Bytes(s)), len(s)) }

// Strings is like String for several strings.
func (l *Lender) Strings(texts ...string) []string {
	list := make([]string, len(texts))
	for i, s := range texts {
		list[i] = l.String(s)
	}
	return list
}

// Overwrite destroys the contents of all arguments created so far.
func (l *Lender) Overwrite() {
	for _, b := range l.buffers {
		for i := range b {
			b[i] = '#'
		}
	}
	l.buffers = nil
}

// Kept calls Overwrite, runs the garbage collector, and returns the original
// contents of the arguments that are still reachable.
func (l *Lender) Kept() (kept []string) {
	l.Overwrite()
	runtime.GC()
	for _, loan := range l.loans {
		if loan.memory.Value() != nil {
			kept = append(kept, loan.text)
		}
	}
	return kept
}
