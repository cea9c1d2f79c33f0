//go:build unix && (!linux || race || msan || asan)

package mux

import "syscall"

// These functions use ordinary system calls. Systems other than Linux require
// calls to go through libc, and the sanitizers need to observe the memory that
// is read and written.

func sysRead(fd int, b []byte) (int, error)  { return syscall.Read(fd, b) }
func sysWrite(fd int, b []byte) (int, error) { return syscall.Write(fd, b) }

// sysWritev writes nothing, because package syscall has no portable writev. The
// caller falls back to package net, which issues one writev per chunk.
func sysWritev(int, [][]byte) (int, error) { return 0, nil }
