// Package core implements the part of a peercache.Cache that does not depend on
// the type of its values.
//
// A Cache[V] is a thin typed shell around a core. The shell documents the API,
// answers a hit in the near cache, and converts values. The core does everything
// else. In the core, a value is a *V in an interface, and nil means no value.
//
// Reads start in read.go, and continue in load.go, decode.go and near.go. Reads
// that return versions or iterate are in entries.go. Writes are in write.go, and
// read-modify-writes are in update.go.
//
// # Compile cost
//
// The reason for the split is the application's build time. Go compiles every method
// of Cache[V] again for each V, in each package that can reach that type. Such a
// package also compiles every other generic type that it can reach through fields and
// method signatures, such as each atomic.Pointer in the engine (golang/go#56718).
// TestCompileCost in internal/testing/arch limits the number of generic functions
// that an application's package has to compile. These rules keep it low:
//
//   - A Cache refers to its core only through a [Handle], and a peercache.Node refers
//     to its components only through an interface.
//   - The methods of Handle are the entry points of the core. Their signatures must not
//     mention the components of a node. Short methods are marked go:noinline, so that
//     their bodies are not compiled into the application's packages.
//   - No generic type embeds a type with methods, because the compiler generates a
//     wrapper for each method. The exception is peercache.Options, which embeds
//     startup.CacheHolder and its one method.
package core
