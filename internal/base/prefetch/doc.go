// Package prefetch issues CPU prefetch instructions, so that a cache line can
// be loaded while the caller does other work. Any address is safe to pass,
// because a prefetch never faults.
package prefetch
