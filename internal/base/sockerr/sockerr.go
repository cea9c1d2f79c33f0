// Package sockerr classifies socket errors in the same way on every platform.
//
// On Windows, constants such as [syscall.ECONNREFUSED] are numbers that Go has
// invented, and no real socket returns them. The functions of this package
// recognize the system's own codes and the syscall constants, which the
// in-memory network returns on every platform. They all accept wrapped errors,
// and return false for nil.
package sockerr

import (
	"errors"
	"syscall"
)

// IsRefused reports whether a dial failed because the remote host refused the
// connection.
func IsRefused(err error) bool { return is(err, syscall.ECONNREFUSED) }

// IsReset reports whether the remote host has reset the connection.
func IsReset(err error) bool { return is(err, syscall.ECONNRESET) }

// IsBrokenPipe reports whether the connection no longer accepts data, usually
// because the remote host has closed it.
func IsBrokenPipe(err error) bool { return is(err, syscall.EPIPE) }

// IsAddrInUse reports whether another socket is bound to the local address.
func IsAddrInUse(err error) bool { return is(err, syscall.EADDRINUSE) }

// IsOutOfResources reports whether the process or the system has run out of
// file descriptors, socket buffers or memory.
func IsOutOfResources(err error) bool {
	return is(err, syscall.EMFILE) || is(err, syscall.ENFILE) ||
		is(err, syscall.ENOBUFS) || is(err, syscall.ENOMEM)
}

// is reports whether err wraps a POSIX code or one of its equivalents.
func is(err error, posix syscall.Errno) bool {
	for _, code := range equivalents(posix) {
		if errors.Is(err, code) {
			return true
		}
	}
	return errors.Is(err, posix)
}
