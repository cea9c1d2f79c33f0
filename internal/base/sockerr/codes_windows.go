package sockerr

import (
	"syscall"

	"golang.org/x/sys/windows"
)

// equivalents returns the codes that Windows uses in place of a POSIX code.
// Overlapped I/O can report a Win32 code (ERROR_*) instead of a Winsock code.
func equivalents(posix syscall.Errno) []error {
	switch posix {
	case syscall.ECONNREFUSED:
		return []error{windows.WSAECONNREFUSED, windows.ERROR_CONNECTION_REFUSED}
	case syscall.ECONNRESET:
		return []error{windows.WSAECONNRESET, windows.ERROR_NETNAME_DELETED}
	case syscall.EPIPE:
		// Windows aborts a connection after a write to a peer that has closed it.
		return []error{windows.WSAESHUTDOWN, windows.WSAECONNABORTED, windows.ERROR_CONNECTION_ABORTED}
	case syscall.EADDRINUSE:
		return []error{windows.WSAEADDRINUSE}
	case syscall.EMFILE:
		return []error{windows.WSAEMFILE}
	case syscall.ENOBUFS:
		return []error{windows.WSAENOBUFS}
	case syscall.ENOMEM:
		return []error{windows.ERROR_NOT_ENOUGH_MEMORY, windows.ERROR_NO_SYSTEM_RESOURCES}
	}
	return nil
}
