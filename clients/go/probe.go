package tollgate

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"os"
	"runtime"
	"syscall"
	"time"
)

const (
	ticksPerTimeout  = 20
	lateTicks        = 2
	silentTicks      = 4  // of silence before a probe
	probeTicks       = 15 // for the probe to connect, and again for its response
	probeConnections = 10
)

var errSilent = errors.New("the request timed out")

// A probeReply holds an error, or a response and its connection, which the caller must close.
type probeReply struct {
	status int
	header http.Header
	conn   *conn
	err    error
}

func (r probeReply) close() {
	if r.conn != nil {
		r.conn.close()
	}
	spares.keep(0)
}

// probe asks whether the node is ready. After a failure it reads the PEM files, and asks again if they have changed.
func (n *node) probe(ctx context.Context, connections int) probeReply {
	if n.tls == nil {
		return n.firstReply(ctx, connections)
	}
	config := n.tls.config.Load()
	reply := n.firstReply(ctx, connections)
	if reply.err != nil && n.tls.reload() != config {
		return n.firstReply(ctx, connections)
	}
	return reply
}

// firstReply returns the first good response. It opens its connections one after another, and each may reach another
// balanced node.
func (n *node) firstReply(ctx context.Context, connections int) probeReply {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	replies, pending := make(chan probeReply), 0
	next := time.After(0)
	for {
		select {
		case <-next:
			go func(mayUseSpare bool) {
				reply := n.probeOnce(ctx, mayUseSpare)
				select {
				case replies <- reply:
				case <-ctx.Done():
					reply.close()
				}
			}(pending == 0)
			if pending, connections, next = pending+1, connections-1, nil; connections > 0 {
				next = time.After(n.pollInterval())
			}
		case reply := <-replies:
			pending--
			isLast := pending == 0 && (connections == 0 || reply.err == errOverloaded)
			if reply.status >= 500 && connections > 0 {
				reply.close()
				next = time.After(0)
			} else if reply.err == nil || isLast || errors.Is(reply.err, errSilent) || isTLSFailure(reply.err) {
				return reply
			}
			if isRefusal(reply.err) && connections > 0 {
				next = time.After(0)
			}
		case <-ctx.Done():
			return probeReply{err: ctx.Err()}
		}
	}
}

func isRefusal(err error) bool {
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ENOENT)
}

// probeOnce sends a request on a new connection.
//
// Among thousands of runnable goroutines, a timer fires long before a response that has arrived is read. So a probe's
// timeouts count chances to make progress.
func (n *node) probeOnce(ctx context.Context, mayUseSpare bool) probeReply {
	raw, err := n.connectPatiently(ctx, n.tick, mayUseSpare)
	if err != nil {
		return probeReply{err: err}
	}
	defer context.AfterFunc(ctx, func() { raw.Close() })()
	patient := &patientConn{Conn: raw, tick: n.tick, ticksLeft: probeTicks}
	stream, err := n.handshake(context.Background(), patient)
	if err != nil {
		return probeReply{err: err}
	}
	c := newConn(stream, raw, func() {})
	c.write(n.probeRequest())
	reply, err := c.read()
	if err != nil {
		raw.Close()
		return probeReply{err: err}
	}
	n.health.hear(reply.status, reply.header)
	// One call may follow, and has its own watch.
	patient.tick, patient.ticksLeft = time.Hour, math.MaxInt
	if c.isSpent {
		c.close()
		return probeReply{status: reply.status, header: reply.header}
	}
	c.isSpent = true
	return probeReply{status: reply.status, header: reply.header, conn: c}
}

func (e endpoint) connectPatiently(ctx context.Context, tick time.Duration, mayUseSpare bool) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		defer cancel()
		for i := 0; i < probeTicks && sleep(ctx, tick) == nil; i++ {
			// A timer puts this goroutine first in the run queue. Go to its end, behind those that the network has woken.
			runtime.Gosched()
		}
	}()
	for {
		conn, err := e.connectToAny(ctx)
		switch {
		case err == nil:
			return conn, nil
		case ctx.Err() != nil:
			return nil, fmt.Errorf("cannot connect: %w", errSilent)
		case errors.Is(err, syscall.EAGAIN):
			// A live node soon makes room in its listen queue. A hung one never does.
			sleep(ctx, tick)
		case !isShortage(err):
			return nil, err
		case !mayUseSpare || !spares.release():
			return nil, errOverloaded
		}
	}
}

// connectToAny looks for a shortage at each address of a host name. Package net reports only the first one's error,
// such as a refusal by ::1 where the node listens on 127.0.0.1.
func (e endpoint) connectToAny(ctx context.Context) (net.Conn, error) {
	conn, err := e.connect(ctx)
	host, port, _ := net.SplitHostPort(e.address)
	if err == nil || e.network != "tcp" || net.ParseIP(host) != nil || isShortage(err) {
		return conn, err
	}
	addresses, err := net.DefaultResolver.LookupHost(ctx, host)
	for _, address := range addresses {
		e.address = net.JoinHostPort(address, port)
		if conn, err = e.connect(ctx); err == nil || isShortage(err) {
			break
		}
	}
	return conn, err
}

// A patientConn reads its socket again after each tick, however late the scheduler resumes the goroutine.
type patientConn struct {
	net.Conn
	tick      time.Duration
	ticksLeft int
}

func (c *patientConn) Read(p []byte) (int, error) {
	for ; c.ticksLeft > 0; c.ticksLeft-- {
		c.SetReadDeadline(time.Now().Add(c.tick))
		if n, err := c.Conn.Read(p); !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, err
		}
	}
	return 0, errSilent
}
