package tollgate

import (
	"context"
	"errors"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const maxPollInterval = 25 * time.Millisecond

// A node holds the connections to one Tollgate node.
type node struct {
	endpoint
	pool   pool
	conns  atomic.Int64 // for the pool, whether idle or not
	token  *tokenSource
	log    *clientLog
	tick   time.Duration
	health health

	gatheringMu    sync.Mutex
	gathering      *batch // still takes checks
	lastBatchBytes int    // the room that the next one starts with
}

func newNode(endpoint endpoint, token *tokenSource, timeout time.Duration, log *clientLog) *node {
	n := &node{endpoint: endpoint, token: token, log: log, tick: timeout / ticksPerTimeout}
	n.health.node = n
	n.pool.idle = make(chan *conn, maxActiveCalls)
	return n
}

func (n *node) pollInterval() time.Duration {
	return min(max(n.tick, time.Millisecond), maxPollInterval)
}

// connection returns one that is idle, or else the first that is dialled or becomes idle.
func (n *node) connection(a *attempt) (*conn, error) {
	if c := n.pool.take(); c != nil {
		return c, nil
	}
	type result struct {
		conn *conn
		err  error
	}
	dialled := make(chan result)
	waiting, leave := context.WithCancel(a)
	defer leave()
	go func() {
		c, err := n.dial(waiting)
		select {
		case dialled <- result{c, err}:
		case <-waiting.Done():
			if err == nil {
				n.pool.put(c)
			}
		}
	}()
	for {
		select {
		case r := <-dialled:
			return r.conn, r.err
		case c := <-n.pool.idle:
			if c.isOpen() {
				return c, nil
			}
			c.close()
		case <-a.Done():
			return nil, a.Err()
		}
	}
}

// dial outlasts a local shortage while a call is waiting, and the pool has a connection that may become idle.
func (n *node) dial(waiting context.Context) (*conn, error) {
	// The dial may outlive that wait, to serve another call, but only by the timeout.
	ctx, cancel := context.WithTimeout(context.Background(), ticksPerTimeout*n.tick+maxOvertime)
	defer cancel()
	defer context.AfterFunc(waiting, func() { time.AfterFunc(ticksPerTimeout*n.tick, cancel) })()
	socket, err := n.connect(ctx)
	for isShortage(err) && n.conns.Load() > 0 && sleep(waiting, n.pollInterval()) == nil {
		socket, err = n.connect(ctx)
	}
	if err != nil {
		return nil, err
	}
	n.conns.Add(1)
	uncount := sync.OnceFunc(func() { n.conns.Add(-1) })
	stream, err := n.handshake(ctx, socket)
	if err != nil {
		uncount()
		return nil, err
	}
	return newConn(stream, socket, uncount), nil
}

// ping probes the node on a pooled connection.
func (n *node) ping(ctx context.Context) {
	a := newAttempt(ctx)
	defer a.cancel()
	if response, err := n.roundTrip(a, nil, n.probeRequest()); err == nil && response.status < 500 {
		n.health.hear(response.status, response.header)
	}
}

// post fails only if there is no response. It sends on probed, if that is set.
func (n *node) post(a *attempt, probed *conn, request []byte) (*response, error) {
	reply, err := n.roundTrip(a, probed, request)
	switch {
	case err == nil:
	case errors.Is(err, errNotHTTP), err == errTooLarge:
		reply = &response{node: n.name, flaw: err}
	default:
		return nil, err
	}
	isForeign := reply.isForeign()
	// Another server may have taken the node's address, even one whose errors have a detail, as FastAPI's do.
	if isForeign || reply.Detail != "" && reply.Status != reply.status {
		n.pool.closeIdle() // The next connection resolves the name again.
	}
	if !isForeign {
		now := n.health.hear(reply.status, reply.header)
		if n.health.answeredAt.Store(now); reply.isDecision() || reply.isBatch() {
			n.health.decidedAt.Store(now)
		}
	} else if reply.status < 500 {
		n.health.hear(reply.status, reply.header)
	}
	return reply, nil
}

func (n *node) probeRequest() []byte {
	return []byte("GET /readyz HTTP/1.1\r\nHost: " + n.host + "\r\n" + n.token.headers.Load().lines + "\r\n")
}

// appendRequest writes a call as an HTTP request, with counts for the node's tally.
func (n *node) appendRequest(b []byte, call *call, headers *headerSet, unchecked, undelivered int64, body []byte) []byte {
	b = append(append(b, "POST "...), call.path...)
	if call.waits {
		b = strconv.AppendInt(append(b, "?max_wait_ms="...), call.maxWait.Milliseconds(), 10)
	}
	b = append(appendHeader(append(b, " HTTP/1.1\r\n"...), "Host", n.host), headers.lines...)
	if call.kind == batchCall {
		b = appendHeader(b, "Content-Type", batchType)
	} else {
		b = appendHeader(b, "Content-Type", "application/json")
	}
	if !call.isResent {
		// After a stall of nearly the timeout, a node responds with 408, because an admission could cross the close.
		b = appendCount(b, maxStallHeader, n.token.timeout.Milliseconds()*4/5)
	}
	if unchecked > 0 {
		b = appendCount(b, "Tollgate-Unchecked", unchecked)
	}
	if undelivered > 0 {
		b = appendCount(b, "Tollgate-Undelivered", undelivered)
	}
	return call.appendRest(b, body)
}

// roundTrip takes another connection only if it wrote nothing to the first.
func (n *node) roundTrip(a *attempt, c *conn, request []byte) (reply *response, err error) {
	for ; ; c = nil {
		if c == nil {
			if c, err = n.connection(a); err != nil {
				return nil, err
			}
		}
		if !a.hold(c) {
			n.pool.put(c)
			return nil, context.Canceled
		}
		if c.write(request) {
			break
		}
		a.sent.Store(false)
		a.release()
		c.close()
	}
	reply, err = c.read()
	if a.release() {
		n.pool.put(c)
	} else {
		c.close()
	}
	if err == nil {
		reply.node, reply.responseBody = n.name, parseBody(reply.text)
	}
	return reply, err
}
