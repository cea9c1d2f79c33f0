// Package mutate checks that every protocol rule has a test that fails without
// the rule. A mutation is a small change of the source code that removes one
// rule. TestMutations applies the selected mutations and runs their tests:
//
//	go test ./internal/testing/mutate -run 'TestMutations$' -mutate=heartbeat.go
//
// # File format
//
// The mutations of a package are in its file testdata/mutations.txt:
//
//	# A comment.
//	rule exited members do not count
//	test test/network TestMinorityGivesNoWrongAnswer
//	file minsize.go
//	- !ms.peers.Find(id).HasExited()
//	+ true
//
// A mutation has these lines, in this order:
//
//   - "rule" states the rule, and is unique within the file.
//   - "test" names a package of the root module by its directory ("." for the
//     root), a pattern without spaces for -test.run, and any further flags, such
//     as -test.count=20. The test must fail with the mutation, and pass without
//     it. It runs with PEERCACHE_TESTS=all, and without the race detector.
//   - "file" starts an edit, and names a source file relative to the package. A
//     mutation may have several edits, which are applied in order.
//   - The lines that start with "-" hold the old text, which must occur exactly
//     once in the source file. It may begin and end in the middle of a line.
//     Indentation is ignored.
//   - The lines that start with "+" hold the new text. Without them, the edit
//     deletes the old text.
//
// Empty lines and lines that start with "#" are ignored. The mutated code must
// compile, so it cannot leave a variable or an import unused.
package mutate
