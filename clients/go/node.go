package tollgate

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"sync"
	"sync/atomic"
	"time"
)

const (
	probeInterval = 100 * time.Millisecond
	idleTimeout   = 60 * time.Second // a node closes idle connections after 75 seconds
)

var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// A node holds the connections to one Tollgate node, and probes it while it is down.
type node struct {
	endpoint
	pool    *http.Transport
	header  http.Header
	timeout time.Duration
	log     *clientLog
	down    atomic.Bool // written under mu

	mu        sync.Mutex
	stopProbe context.CancelFunc // nil unless a probe is running
	closed    bool
}

func newNode(endpoint endpoint, header http.Header, timeout time.Duration, log *clientLog) *node {
	// Unlike http.DefaultClient, this follows no redirect and uses no proxy from the environment.
	pool := &http.Transport{
		DialContext:            endpoint.dial,
		DisableCompression:     true,
		IdleConnTimeout:        idleTimeout,
		MaxIdleConnsPerHost:    maxActiveCalls,
		MaxResponseHeaderBytes: maxBodyBytes,
	}
	return &node{endpoint: endpoint, pool: pool, header: header, timeout: timeout, log: log}
}

func (n *node) post(ctx context.Context, call call, body []byte) (*response, error) {
	request := n.newRequest(ctx, http.MethodPost, call.path)
	if call.header != nil {
		request.Header = call.header
	}
	if call.maxWait > 0 {
		request.URL.RawQuery = fmt.Sprint("max_wait_ms=", call.maxWait.Milliseconds())
	}
	// With GetBody, package http repeats a POST on a new connection if it wrote nothing to the old one.
	request.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(body)), nil }
	request.Body, _ = request.GetBody()
	request.ContentLength = int64(len(body))
	return n.roundTrip(request)
}

func (n *node) newRequest(ctx context.Context, method, path string) *http.Request {
	// The scheme is always http, because dial adds TLS.
	request := http.Request{Method: method, URL: &url.URL{Scheme: "http", Host: n.host, Path: path}, Header: n.header}
	return request.WithContext(ctx)
}

func (n *node) roundTrip(request *http.Request) (*response, error) {
	var largeCallConn net.Conn
	if request.ContentLength > smallBodyBytes {
		trace := &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) { largeCallConn = info.Conn }}
		request = request.WithContext(httptrace.WithClientTrace(request.Context(), trace))
	}
	reply, err := n.pool.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer reply.Body.Close()
	// A node whose request budget is exhausted closes the connection unannounced, so the next call on it would fail
	// open. Reading the body, which normally arrives with the headers, would hand the connection to that call.
	isRejected := largeCallConn != nil && reply.StatusCode == http.StatusServiceUnavailable
	if isRejected {
		largeCallConn.Close()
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

// markDown keeps calls away from the node until a probe succeeds.
func (n *node) markDown(cause error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.closed && !n.down.Swap(true) {
		n.log.get().Warn("tollgate: node is down", "node", n.name, "error", cause)
		n.pool.CloseIdleConnections()
	}
	n.startProbeLocked()
}

// suspect lets a probe decide, after a call that ended before the node had the whole timeout. Marking the node down
// would let an end user lift limits by disconnecting. Doing nothing would keep impatient callers on a hung node.
func (n *node) suspect() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.startProbeLocked()
}

func (n *node) startProbeLocked() {
	if n.closed || n.stopProbe != nil {
		return
	}
	ctx, stop := context.WithCancel(context.Background())
	n.stopProbe = stop
	go func() {
		defer stop()
		for err := n.probe(ctx); err != nil; err = n.probe(ctx) {
			n.markDown(err)
			if sleep(ctx, probeInterval) != nil {
				return
			}
		}
		n.markUp()
	}()
}

// probe succeeds for a misconfigured node too, so that calls report the mistake instead of failing open.
func (n *node) probe(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(withConnectTimeout(ctx, n.timeout), n.timeout)
	defer cancel()
	response, err := n.roundTrip(n.newRequest(ctx, http.MethodGet, "/readyz"))
	switch {
	case isMisconfiguration(err):
		return nil
	case err == nil && response.status >= 500:
		return fmt.Errorf("status %d", response.status)
	}
	return err
}

func (n *node) markUp() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.stopProbe = nil
	if n.down.Swap(false) && !n.closed {
		n.log.get().Warn("tollgate: node is back", "node", n.name)
	}
}

func (n *node) close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.closed = true
	if n.stopProbe != nil {
		n.stopProbe()
	}
	n.pool.CloseIdleConnections()
}
