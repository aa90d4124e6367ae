package tollgate

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"runtime"
	"syscall"
	"time"
)

const (
	ticksPerTimeout = 20
	silentTicks     = 4  // of silence before a probe
	probeTicks      = 15 // for the probe to connect, and again for its response
)

var errSilent = errors.New("the request timed out")

// probe returns the status of a request on a new connection.
//
// Among thousands of runnable goroutines, a timer fires long before package http has written a request or read a
// response that has arrived. So a probe does its own I/O, and its timeouts count chances to make progress.
func (e endpoint) probe(ctx context.Context, request *http.Request, tick time.Duration) (status int, err error) {
	defer spares.keep(0)
	raw, err := e.connectPatiently(ctx, tick)
	if err != nil {
		return 0, err
	}
	defer raw.Close()
	defer context.AfterFunc(ctx, func() { raw.Close() })()
	conn, err := e.handshake(context.Background(), &patientConn{Conn: raw, tick: tick, ticksLeft: probeTicks})
	if err != nil {
		return 0, err
	}
	request.Write(conn) // Read reports a failure.
	reply, err := http.ReadResponse(bufio.NewReader(io.LimitReader(conn, maxBodyBytes)), nil)
	if err != nil {
		return 0, err
	}
	_, err = io.Copy(io.Discard, reply.Body)
	return reply.StatusCode, err
}

func (e endpoint) connectPatiently(ctx context.Context, tick time.Duration) (net.Conn, error) {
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
		case !spares.release():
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
