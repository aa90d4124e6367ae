package tollgate

import (
	"bufio"
	"bytes"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

const (
	idleTimeout   = 60 * time.Second // a node closes idle connections after 75 seconds
	sweepInterval = 10 * time.Second
)

var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// A conn carries one call at a time, on its caller's goroutine. An http.Transport would pass each call through two
// more goroutines, which costs as much as the rest of a check.
type conn struct {
	stream    net.Conn // with TLS, if the node has it
	socket    net.Conn // beneath that
	budget    io.LimitedReader
	reader    *bufio.Reader
	idleSince time.Duration // by clock; 0 until the first response
	isSpent   bool          // it can carry no other call
	onClose   func()
}

func newConn(stream, socket net.Conn, onClose func()) *conn {
	c := &conn{stream: stream, socket: socket, budget: io.LimitedReader{R: stream}, onClose: onClose}
	c.reader = bufio.NewReader(&c.budget)
	return c
}

// close may be called again, and from any goroutine.
func (c *conn) close() {
	c.onClose()
	c.stream.Close()
}

// isOpen reports whether an idle connection can carry a call. One that is readable has been closed by the node.
func (c *conn) isOpen() bool {
	return clock() < c.idleSince+idleTimeout && !isReadable(c.socket)
}

// write reports whether the node may have received any of the request. It leaves a failure for read to report: a server
// may respond before it has read the body, and in TLS 1.3 only a read shows why it has rejected a client certificate.
func (c *conn) write(request []byte) bool {
	n, err := c.stream.Write(request)
	c.isSpent = c.isSpent || err != nil
	return n > 0 || c.idleSince == 0
}

// read returns the next final response. It fails with errNotHTTP, errTooLarge or the error of a broken connection.
func (c *conn) read() (*response, error) {
	const start = "HTTP/"
	wasSpent := c.isSpent
	c.isSpent, c.budget.N = true, 2*maxBodyBytes // the head may be as large as the body
	if _, err := c.reader.Peek(1); err != nil {
		return nil, err
	}
	if first, _ := c.reader.Peek(min(c.reader.Buffered(), len(start))); string(first) != start[:len(first)] {
		return nil, errNotHTTP
	}
	reply, err := http.ReadResponse(c.reader, nil)
	for err == nil && reply.StatusCode < http.StatusOK && reply.StatusCode != http.StatusSwitchingProtocols {
		reply, err = http.ReadResponse(c.reader, nil)
	}
	buffer := buffers.Get().(*bytes.Buffer)
	defer buffers.Put(buffer)
	if buffer.Reset(); err == nil {
		_, err = buffer.ReadFrom(reply.Body)
	}
	if c.budget.N == 0 || buffer.Len() > maxBodyBytes {
		return nil, errTooLarge
	} else if err != nil {
		return nil, err
	}
	c.isSpent = wasSpent || reply.Close || reply.StatusCode < http.StatusOK || c.reader.Buffered() > 0
	return &response{status: reply.StatusCode, header: reply.Header, text: buffer.String()}, nil
}

// closeWrite closes the sending half, so that a response can still be read.
func (c *conn) closeWrite() bool {
	half, ok := c.stream.(interface{ CloseWrite() error })
	return ok && half.CloseWrite() == nil
}

// A pool holds a node's idle connections. A call that is dialling also receives from idle.
type pool struct {
	idle      chan *conn
	isClosing atomic.Bool // until the next call, connections that become idle are closed too
	isSwept   atomic.Bool // a timer will close those that expire
}

// take returns nil if no connection is idle.
func (p *pool) take() *conn {
	if p.isClosing.Load() {
		p.isClosing.Store(false)
	}
	for {
		select {
		case c := <-p.idle:
			if c.isOpen() {
				return c
			}
			c.close()
		default:
			return nil
		}
	}
}

func (p *pool) put(c *conn) {
	c.idleSince = clock()
	p.keep(c)
}

func (p *pool) keep(c *conn) {
	if c.isSpent {
		c.close()
		return
	}
	select {
	case p.idle <- c:
		if p.isClosing.Load() {
			p.closeIdle()
		} else if !p.isSwept.Load() && !p.isSwept.Swap(true) {
			time.AfterFunc(sweepInterval, p.sweep)
		}
	default:
		c.close()
	}
}

// sweep closes the connections that no call has needed, as those to a backup node after a failover.
func (p *pool) sweep() {
	p.isSwept.Store(false)
	for range len(p.idle) {
		select {
		case c := <-p.idle:
			c.isSpent = !c.isOpen()
			p.keep(c)
		default:
		}
	}
}

func (p *pool) closeIdle() {
	for p.isClosing.Store(true); ; {
		select {
		case c := <-p.idle:
			c.close()
		default:
			return
		}
	}
}
