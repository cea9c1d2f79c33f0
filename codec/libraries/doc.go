// Package libraries tests the codecs with the value types of popular libraries,
// and has the benchmark behind docs/CODECS.md. It is a module of its own so that
// users of peercache do not depend on these libraries.
package libraries
