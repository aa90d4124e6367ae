package tollgate

import (
	"errors"
	"io"
	"net"
	"runtime"
	"strings"
	"testing"
)

// pair returns a connection and its server's end.
func pair(t *testing.T) (*conn, net.Conn) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	socket, dialErr := net.Dial("tcp", listener.Addr().String())
	server, acceptErr := listener.Accept()
	if err := errors.Join(dialErr, acceptErr); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close(); server.Close() })
	return newConn(socket, socket, func() {}), server
}

func TestThePoolDropsConnectionsThatAreClosedOrExpired(t *testing.T) {
	for name, drop := range map[string]func(*pool) *conn{
		"take":  (*pool).take,
		"sweep": func(p *pool) *conn { p.sweep(); return <-p.idle },
	} {
		p := &pool{idle: make(chan *conn, 3)}
		closed, closer := pair(t)
		expired, waiter := pair(t)
		open, _ := pair(t)
		for _, c := range []*conn{closed, expired, open} {
			p.put(c)
		}
		expired.idleSince -= idleTimeout
		for closer.Close(); !isReadable(closed.socket); {
			runtime.Gosched()
		}
		if drop(p) != open || len(p.idle) != 0 {
			t.Fatalf("%s has not left exactly the open connection", name)
		}
		if _, err := waiter.Read(make([]byte, 1)); err != io.EOF {
			t.Errorf("after %s, the expired connection's server read %v", name, err)
		}
	}
}

func TestAConnectionIsReusedOnlyAfterExactlyOneResponse(t *testing.T) {
	const ok = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"
	for text, isSpent := range map[string]bool{
		ok:                                   false,
		"HTTP/1.1 100 Continue\r\n\r\n" + ok: false,
		"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n": false,
		ok + ok: true,
		strings.Replace(ok, "\r\n", "\r\nConnection: close\r\n", 1): true,
	} {
		c, server := pair(t)
		io.WriteString(server, text)
		if reply, err := c.read(); err != nil || reply.status != 200 || reply.text != "{}" || c.isSpent != isSpent {
			t.Errorf("%q gives %+v, %v, and isSpent = %v", text, reply, err, c.isSpent)
		}
	}
}
