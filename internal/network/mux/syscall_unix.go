//go:build unix && (!linux || race || msan || asan)

package mux

import "syscall"

// Other systems want their C library called, and the sanitizers have to see what is read and written.

func sysRead(fd int, b []byte) (int, error)  { return syscall.Read(fd, b) }
func sysWrite(fd int, b []byte) (int, error) { return syscall.Write(fd, b) }

// sysWritev writes nothing here: package syscall has no such call, and package net makes one for each chunk.
func sysWritev(int, [][]byte) (int, error) { return 0, nil }
