//go:build !unix

package tollgate

import (
	"errors"
	"net"
	"os"
	"time"
)

// isReadable reports whether a read would return at once. These systems have no read that never waits.
func isReadable(socket net.Conn) bool {
	socket.SetReadDeadline(time.Now().Add(100 * time.Microsecond))
	defer socket.SetReadDeadline(time.Time{})
	_, err := socket.Read(make([]byte, 1))
	return !errors.Is(err, os.ErrDeadlineExceeded)
}
