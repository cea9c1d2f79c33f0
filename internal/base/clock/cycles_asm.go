//go:build amd64 || arm64

package clock

// cycles reads the CPU's constant-rate cycle counter (RDTSC on amd64,
// CNTVCT_EL0 on arm64), which takes a few nanoseconds. On some machines the
// counter differs between cores.
func cycles() uint64
