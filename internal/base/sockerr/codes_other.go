//go:build !windows

package sockerr

import "syscall"

// equivalents returns nil, because sockets return the POSIX codes on this
// platform.
func equivalents(syscall.Errno) []error { return nil }
