// Package codecs tests the codecs with the value types of popular libraries,
// and contains the benchmark for docs/CODECS.md. It is a separate module so
// that users of peercache do not depend on these libraries.
package codecs
