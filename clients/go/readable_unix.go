//go:build unix

package tollgate

import (
	"net"
	"syscall"
)

// isReadable reports whether a read would return at once. It consumes nothing.
func isReadable(socket net.Conn) bool {
	raw, err := socket.(syscall.Conn).SyscallConn()
	if err != nil {
		return true
	}
	raw.Control(func(descriptor uintptr) {
		var first [1]byte
		_, _, err = syscall.Recvfrom(int(descriptor), first[:], syscall.MSG_PEEK)
	})
	return err != syscall.EAGAIN
}
