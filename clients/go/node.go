package tollgate

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const (
	maxPollInterval = 25 * time.Millisecond
	idleTimeout     = 60 * time.Second // a node closes idle connections after 75 seconds
)

var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// A node holds the connections to one Tollgate node.
type node struct {
	endpoint
	pool   *http.Transport
	conns  atomic.Int64 // in the pool, whether idle or not
	header http.Header
	tick   time.Duration
	health health

	gatheringMu sync.Mutex
	gathering   *batch // still takes checks
}

func newNode(endpoint endpoint, header http.Header, timeout time.Duration, log *clientLog, isAlone bool) *node {
	n := &node{endpoint: endpoint, header: header, tick: timeout / ticksPerTimeout}
	n.health.node, n.health.log, n.health.isAlone = n, log, isAlone
	// Unlike http.DefaultClient, this follows no redirect and uses no proxy from the environment.
	n.pool = &http.Transport{
		DialContext:            n.dial,
		DisableCompression:     true,
		IdleConnTimeout:        idleTimeout,
		MaxIdleConnsPerHost:    maxActiveCalls,
		MaxResponseHeaderBytes: maxBodyBytes,
	}
	return n
}

func (n *node) pollInterval() time.Duration {
	return min(max(n.tick, time.Millisecond), maxPollInterval)
}

// dial outlasts a local shortage while the pool has a connection, which package http passes on as soon as it is free.
func (n *node) dial(ctx context.Context, _, _ string) (net.Conn, error) {
	a := ctx.Value(attemptKey{}).(*attempt)
	// The dial may outlive its attempt, to serve another, but a failed one only by the timeout.
	ctx, cancel := context.WithTimeout(ctx, ticksPerTimeout*n.tick+maxOvertime)
	defer cancel()
	defer context.AfterFunc(a, func() { time.AfterFunc(ticksPerTimeout*n.tick, cancel) })()
	raw, err := n.connect(ctx)
	for isShortage(err) && n.conns.Load() > 0 && sleep(a, n.pollInterval()) == nil && !a.sent.Load() {
		raw, err = n.connect(ctx)
	}
	if err != nil {
		return nil, err
	}
	n.conns.Add(1)
	return n.handshake(ctx, &countedConn{raw, sync.OnceFunc(func() { n.conns.Add(-1) })})
}

type countedConn struct {
	net.Conn
	uncount func()
}

func (c *countedConn) Close() error {
	c.uncount()
	return c.Conn.Close()
}

// ping reports whether the node answers on a pooled connection.
func (n *node) ping(ctx context.Context, question question) bool {
	a := newAttempt(ctx)
	defer a.cancel()
	response, err := n.roundTrip(n.pool, a, n.newRequest(a, question.method, question.path, []byte(question.body)))
	if err != nil || response.status >= 500 {
		return false
	}
	n.health.hear(response.status, response.header)
	return true
}

// skipTurn spends one turn of a round-robin balancer. Of two nodes, the stalled one is next after each good probe.
func (n *node) skipTurn() {
	ctx, cancel := context.WithTimeout(context.Background(), n.pollInterval())
	defer cancel()
	n.ping(ctx, readiness)
}

// poolOf returns a pool that has only conn, for one call.
func (n *node) poolOf(conn net.Conn) *http.Transport {
	pool := n.pool.Clone()
	pool.DisableKeepAlives = true
	pool.DialContext = func(context.Context, string, string) (net.Conn, error) { return conn, nil }
	return pool
}

// post fails for a 5xx status, unless a healthy node gives it.
func (n *node) post(
	pool *http.Transport, a *attempt, call *call, body []byte, unchecked, undelivered int64,
) (*response, error) {
	request := n.newRequest(a, http.MethodPost, call.path, body)
	if call.header != nil {
		request.Header = call.header
	}
	if unchecked > 0 {
		request.Header = request.Header.Clone()
		request.Header.Set("Tollgate-Unchecked", strconv.FormatInt(unchecked, 10))
	}
	if undelivered > 0 {
		request.Header = request.Header.Clone()
		request.Header.Set("Tollgate-Undelivered", strconv.FormatInt(undelivered, 10))
	}
	if call.isResent {
		request.Header = request.Header.Clone()
		request.Header.Del(maxStallHeader)
	}
	if call.waits {
		request.URL.RawQuery = fmt.Sprint("max_wait_ms=", call.maxWait.Milliseconds())
	}
	response, err := n.roundTrip(pool, a, request)
	if err != nil {
		return nil, err
	}
	// A node declines an adjustment that it cannot deliver, and a body that exceeds its request budget.
	isDeclined := response.status == http.StatusServiceUnavailable && response.Detail != "" &&
		(call.isAdjustment() || len(body) > smallBodyBytes)
	if response.status >= 500 && !response.isDecision() && !isDeclined && !response.lacksPolicy() {
		return nil, fmt.Errorf("status %d", response.status)
	}
	n.health.answeredAt.Store(n.health.hear(response.status, response.header))
	return response, nil
}

func (n *node) newRequest(ctx context.Context, method, path string, body []byte) *http.Request {
	// The scheme is always http, because dial adds TLS.
	request := http.Request{Method: method, URL: &url.URL{Scheme: "http", Host: n.host, Path: path}, Header: n.header}
	if len(body) > 0 {
		// With GetBody, package http repeats a POST on a new connection if it wrote nothing to the old one.
		request.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(body)), nil }
		request.Body, _ = request.GetBody()
		request.ContentLength = int64(len(body))
	}
	return request.WithContext(ctx)
}

func (n *node) roundTrip(pool *http.Transport, a *attempt, request *http.Request) (*response, error) {
	reply, err := pool.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer reply.Body.Close()
	// A node whose request budget is exhausted closes the connection unannounced, so the next call on it would be
	// lost. Reading the body, which normally arrives with the headers, would hand the connection to that call.
	isRejected := request.ContentLength > smallBodyBytes && reply.StatusCode == http.StatusServiceUnavailable
	if isRejected {
		a.conn.Close()
	}
	buffer := buffers.Get().(*bytes.Buffer)
	defer buffers.Put(buffer)
	buffer.Reset()
	if _, err := buffer.ReadFrom(io.LimitReader(reply.Body, maxBodyBytes+1)); err != nil {
		if isRejected {
			return &response{status: reply.StatusCode, responseBody: responseBody{Detail: "a large request was refused"}}, nil
		}
		return nil, err
	}
	if buffer.Len() > maxBodyBytes {
		return nil, errTooLarge
	}
	text := buffer.String()
	return &response{n.name, reply.StatusCode, reply.Header, text, parseBody(text)}, nil
}
