// Package prefetch has the processor bring a cache line while the caller does something else. Any address will do:
// nothing is read, and nothing faults.
package prefetch
