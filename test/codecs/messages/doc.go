// Package messages tests the default codec with the output of protoc-gen-go. The tests
// also run with the race detector and the build tag protoopaque, which both change the
// fields of generated structs.
package messages

//go:generate ./generate.sh
