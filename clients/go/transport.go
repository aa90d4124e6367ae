package tollgate

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
)

const (
	defaultNode    = "http://127.0.0.1:7600"
	defaultTimeout = 500 * time.Millisecond
	maxBodyBytes   = 1 << 20
	smallBodyBytes = 4 << 10 // a larger body needs room in the node's request budget
	// Without this bound, a burst would wait in the node beyond the timeout, or overflow its listen queue or the file
	// limit. That looks like an outage, so the burst would pass unlimited.
	maxActiveCalls = 64
)

// A transport sends a call to the first node that is up, and never repeats one that a node may have counted.
type transport struct {
	nodes   []*node
	timeout time.Duration
	header  http.Header
	log     *clientLog
	active  chan struct{}
	closed  atomic.Bool
}

type call struct {
	path         string
	body         any
	header       http.Header   // replaces the usual headers if it is set
	maxWait      time.Duration // how long the node may hold the response
	isAdjustment bool
	undo         func(*response) // if set, receives a response that arrives after the caller has left
}

// takesSlot is false for a call that waits for its turn, so that it cannot hold up other calls.
func (c call) takesSlot() bool { return c.maxWait == 0 }

func newTransport(config Config) (*transport, error) {
	config.Timeout = cmp.Or(config.Timeout, defaultTimeout)
	if config.Timeout < time.Millisecond {
		return nil, fmt.Errorf("Timeout is %v; expected at least time.Millisecond", config.Timeout)
	}
	header, err := callHeader(config.Token)
	if err != nil {
		return nil, err
	}
	if len(config.Nodes) == 0 {
		config.Nodes = []string{defaultNode}
	}
	t := &transport{
		timeout: config.Timeout,
		header:  header,
		log:     &clientLog{logger: config.Logger, failClosed: config.FailClosed},
		active:  make(chan struct{}, maxActiveCalls),
	}
	usesTLS := false
	for _, url := range config.Nodes {
		endpoint, err := parseEndpoint(url, config.TLSConfig)
		if err != nil {
			return nil, err
		}
		usesTLS = usesTLS || endpoint.tls != nil
		t.nodes = append(t.nodes, newNode(endpoint, header, t.timeout, t.log))
	}
	if config.TLSConfig != nil && !usesTLS {
		return nil, errors.New("TLSConfig needs an https:// URL")
	}
	return t, nil
}

func callHeader(token string) (http.Header, error) {
	header := http.Header{"Content-Type": {"application/json"}}
	if token == "" {
		return header, nil
	}
	token = strings.TrimSpace(strings.TrimPrefix(token, "\ufeff"))
	if token == "" || strings.ContainsFunc(token, func(r rune) bool { return r < '!' || r > '~' }) {
		return nil, errors.New("Token must consist of visible ASCII characters")
	}
	header.Set("Authorization", "Bearer "+token)
	return header, nil
}

func (t *transport) close() {
	t.closed.Store(true)
	for _, node := range t.nodes {
		node.close()
	}
	t.log.flush()
}

// post fails with ErrUnavailable, ErrClosed, a *RequestError or the error of ctx.
func (t *transport) post(ctx context.Context, call call) (*response, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if t.closed.Load() {
		return nil, ErrClosed
	}
	body, err := json.Marshal(call.body)
	if err != nil {
		return nil, &RequestError{Detail: err.Error(), Err: err}
	}
	// The node may reset the connection instead of reading such a body, which would look like an outage.
	if len(body) > maxBodyBytes {
		return nil, &RequestError{Status: http.StatusRequestEntityTooLarge, Detail: "the request is larger than 1 MiB"}
	}
	// The timeout starts after this queue, or else a burst would fail open while the node is healthy.
	if call.takesSlot() {
		select {
		case t.active <- struct{}{}:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	send := t.send
	if call.undo != nil {
		send = t.sendDetached
	}
	response, err := send(ctx, call, body)
	if err == ErrUnavailable {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		t.log.countUnavailable()
	}
	return response, err
}

// sendDetached returns when the caller leaves, but awaits the response for one more timeout, to undo the call.
func (t *transport) sendDetached(caller context.Context, call call, body []byte) (*response, error) {
	type result struct {
		response *response
		err      error
	}
	results := make(chan result)
	ctx, cancel := context.WithCancel(context.WithoutCancel(caller))
	go func() {
		defer cancel()
		response, err := t.send(ctx, call, body)
		select {
		case results <- result{response, err}:
		case <-caller.Done():
			if err == nil {
				call.undo(response)
			}
		}
	}()
	select {
	case r := <-results:
		return r.response, r.err
	case <-caller.Done():
		time.AfterFunc(t.timeout, cancel)
		return nil, caller.Err()
	}
}

// send tries the nodes, and then frees the call's slot.
func (t *transport) send(caller context.Context, call call, body []byte) (*response, error) {
	if call.takesSlot() {
		defer func() { <-t.active }()
	}
	sendBy := time.Now().Add(t.timeout)
	ctx, cancel := context.WithDeadline(caller, sendBy.Add(call.maxWait))
	defer cancel()

	for i, node := range t.nodes {
		left := time.Until(sendBy)
		if node.down.Load() || left <= 0 {
			continue
		}
		share := left / time.Duration(1+countUp(t.nodes[i+1:]))
		response, err := node.post(withConnectTimeout(ctx, share), call, body)
		switch {
		case err == nil && (response.status < 500 || response.isDecision()):
			return response, nil
		case err == nil && response.status == http.StatusServiceUnavailable && response.Detail != "" &&
			len(body) > smallBodyBytes && !call.isAdjustment:
			// The request budget is exhausted. End users choose the size of a request, so this must not fail open.
			return nil, response.requestError()
		case err == nil:
			// A healthy node responds with 503 to an adjustment when its queue for another node is full.
			if !call.isAdjustment {
				node.markDown(fmt.Errorf("status %d", response.status))
			}
		case isMisconfiguration(err):
			return nil, &RequestError{Detail: fmt.Sprintf("%s: %v", node.name, err), Err: err}
		case caller.Err() != nil:
			node.suspect()
		default:
			node.markDown(err)
		}
		if !errors.Is(err, errConnect) || ctx.Err() != nil {
			break
		}
	}
	return nil, ErrUnavailable
}

func countUp(nodes []*node) (count int) {
	for _, node := range nodes {
		if !node.down.Load() {
			count++
		}
	}
	return count
}
