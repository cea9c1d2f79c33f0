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
//	# Only about one run in six depends on this rule.
//	rule exited members do not count
//	test test/membership TestMinority -test.count=20
//	file minsize.go
//	- !ms.peers.Find(id).HasExited()
//	+ true
//
// A mutation has these lines, in this order:
//
//   - "rule" states the rule, and is unique within the file.
//   - "test" names a package's directory relative to the module root, a pattern
//     for -test.run, and any further flags of the test binary. The test must fail
//     with the mutation, and pass without it.
//   - "file" starts an edit, and names a source file relative to the package. A
//     mutation may have several edits, which are applied in order.
//   - The lines that start with "-" hold the old text, which must occur exactly
//     once in the source file. It may begin and end in the middle of a line.
//     Indentation is ignored.
//   - The lines that start with "+" hold the new text. Without them, the edit
//     deletes the old text.
//
// Empty lines and lines that start with "#" are ignored.
package mutate
