package tollgate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	defaultNode         = "http://127.0.0.1:7600"
	defaultTimeout      = 500 * time.Millisecond
	maxBodyBytes        = 1 << 20
	maxActiveCalls      = 64 // each needs a connection
	maxQueuedCalls      = 10_000
	maxOvertime         = 8 * time.Second // how long a call may outlast its timeout behind a backlog
	maxUncheckedPerCall = 1_000_000_000
	withdrawHeader      = "Tollgate-Withdraw"
	maxStallHeader      = "Tollgate-Max-Stall-Ms"
	chargedHeader       = "Tollgate-Charged"
	supportsHeader      = "Tollgate-Supports"
)

var warnOfOff sync.Once

// A transport queues calls, and chooses their nodes. It repeats a check only after closing its connection, which
// withdraws it.
type transport struct {
	nodes     []*node // none if the library is off
	urls      string  // the same for all clients with these nodes
	timeout   time.Duration
	overtime  time.Duration
	token     *tokenSource
	log       *clientLog
	withdraw  func(id string) error // for a check that was decided in a batch after its caller had left
	active    chan struct{}
	attempts  sync.Pool
	queued    atomic.Int64
	unchecked atomic.Int64 // checks that were admitted without a decision, and that no node knows of yet

	undelivered  atomic.Int64 // refunds and settlements that were given up, and not yet reported
	hasNoBatches atomic.Bool
}

type call struct {
	path       string
	body       any
	kind       kind
	charged    string        // the limits that earlier limiters have applied to the request
	supports   string        // for Tollgate-Supports, if that differs from the default of its kind
	maxWait    time.Duration // how long the node may still hold the response
	waits      bool          // maxWait was not zero at first
	isRepeat   bool          // an earlier attempt got no response
	needsProbe bool          // that was at the same node, so this one must find a connection that works
	isResent   bool          // the node has asked for this attempt after a stall
	expiresAt  time.Duration // by clock
	isPeek     bool
	undo       func(*response) // if set, receives a response that arrives after the caller has left

	// For an adjustment:
	only         *node  // the node to try
	onLost       func() // called if the request may have arrived but got no response
	isBackground bool   // a timer sends the call, and sends it again if it fails
}

func (c *call) isAdjustment() bool { return c.only != nil }

// mayWait reports whether a node may ask for a repeat that it holds.
func (c *call) mayWait() bool { return c.kind == middlewareCall && c.supports == "" && !c.waits }

// needsSlot is false for a call that waits for its turn, so that it cannot hold up other calls. It is also false for a
// background call, so that a flood cannot make leases lapse.
func (c *call) needsSlot() bool { return !c.waits && !c.isBackground }

func newTransport(config Config) (*transport, error) {
	config.Timeout = cmp.Or(config.Timeout, defaultTimeout)
	if config.Timeout < time.Millisecond {
		return nil, fmt.Errorf("Timeout is %v; expected at least time.Millisecond", config.Timeout)
	}
	t := &transport{
		timeout:  config.Timeout,
		overtime: maxOvertime,
		log:      newClientLog(config.Logger, config.FailClosed),
		active:   make(chan struct{}, maxActiveCalls),
	}
	t.hasNoBatches.Store(config.DisableBatches)
	urls := strings.Fields(strings.ReplaceAll(os.Getenv("TOLLGATE_URL"), ",", " "))
	if len(config.Nodes) > 0 && !meansOff(urls) {
		urls = config.Nodes
	}
	if meansOff(urls) {
		warnOfOff.Do(func() { t.log.get().Warn(`tollgate: the URL is "off", so every check is admitted`) })
		return t, nil
	} else if len(urls) == 0 {
		urls = []string{defaultNode}
	}
	certificates, err := newTLSSource(config, t.log)
	if err != nil {
		return nil, err
	}
	if t.token, err = newTokenSource(config, t.log); err != nil {
		return nil, err
	}
	var names []string
	usesTLS := false
	for _, url := range urls {
		endpoint, err := parseEndpoint(url, certificates)
		if err != nil {
			return nil, err
		}
		usesTLS = usesTLS || endpoint.tls != nil
		names = append(names, strings.TrimSuffix(endpoint.name, "/"))
		t.nodes = append(t.nodes, newNode(endpoint, t.token, t.timeout, t.log))
	}
	if !usesTLS && (config.TLSConfig != nil || config.CAFile != "" || config.CertFile != "") {
		return nil, errors.New("TLSConfig, CAFile and CertFile need an https:// URL")
	}
	slices.Sort(names)
	t.urls = strings.Join(names, " ")
	// A resolver takes two, and another goroutine may win the race for a released one.
	spares.keep(len(t.nodes) + 3)
	return t, nil
}

func meansOff(urls []string) bool {
	return len(urls) == 1 && strings.EqualFold(strings.TrimSpace(urls[0]), "off")
}

func (t *transport) isOff() bool { return t.nodes == nil }

func (t *transport) close() {
	for _, node := range t.nodes {
		node.health.close()
		node.pool.closeIdle()
	}
	for _, tally := range t.log.tallies {
		tally.flush()
	}
}

// post returns a check's decision, or any response to an adjustment. It fails with ErrUnavailable, errOverloaded, a
// missingFieldsError, a mustWaitError, a *RequestError or the error of ctx.
func (t *transport) post(ctx context.Context, call call) (*response, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	body, err := encode(call.body)
	if err != nil {
		return nil, &RequestError{Detail: err.Error(), Err: err}
	}
	// The node may reset the connection instead of reading such a body.
	if len(body) > maxBodyBytes {
		return nil, &RequestError{Status: http.StatusRequestEntityTooLarge, Detail: "the request is larger than 1 MiB"}
	}
	if t.choose(&call, &route{}) == nil {
		return nil, t.giveUp(&call, &route{})
	}
	if call.waits = call.maxWait > 0; !call.isAdjustment() {
		call.expiresAt = t.expiry() + call.maxWait
	}
	if call.needsSlot() {
		if err := t.awaitSlot(ctx, &call); err != nil {
			return nil, err
		}
	}
	if call.undo != nil {
		return t.sendDetached(ctx, &call, body)
	}
	return t.send(ctx, &call, body)
}

// expiry returns when a call that starts now gives up on a live node.
func (t *transport) expiry() time.Duration { return clock() + t.timeout + t.overtime }

// awaitSlot needs no timer, because the calls that are ahead expire first.
func (t *transport) awaitSlot(ctx context.Context, call *call) error {
	select {
	case t.active <- struct{}{}:
		return nil
	default:
	}
	defer t.queued.Add(-1)
	// A flood must not keep an admitted request from releasing its permit.
	if t.queued.Add(1) > maxQueuedCalls && !call.isAdjustment() {
		return errOverloaded
	}
	select {
	case t.active <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// sendDetached returns when the caller leaves, but awaits the response for one more timeout, to undo the call.
func (t *transport) sendDetached(caller context.Context, call *call, body []byte) (*response, error) {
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

// try makes one attempt. Unless it is a background call, which an older node may not know, it also reports the
// unchecked requests and undelivered adjustments.
func (t *transport) try(ctx context.Context, call *call, node *node, body []byte) (_ *response, isSent bool, _ error) {
	var probed *conn
	if call.needsProbe {
		// Behind a balancer, only a response shows that a connection does not lead to the same stalled node.
		reply := node.probe(ctx, probeConnections)
		defer reply.close()
		if reply.err != nil && reply.err != errOverloaded {
			return nil, false, reply.err
		}
		probed = reply.conn
	}
	a, _ := t.attempts.Get().(*attempt)
	if a == nil {
		a = newAttempt(context.Background())
	}
	detach := func() bool { return true }
	if call.waits && call.kind == middlewareCall {
		detach = context.AfterFunc(ctx, func() { a.withdraw(t.timeout) })
	} else if ctx.Done() != nil {
		detach = context.AfterFunc(ctx, a.cancel)
	}
	a.start(call, node, t.nodes)
	var unchecked, undelivered int64
	if !call.isBackground {
		unchecked, undelivered = takeCount(&t.unchecked), takeCount(&t.undelivered)
	}
	headers := t.token.current()
	a.request = node.appendRequest(a.request[:0], call, headers, unchecked, undelivered, body)
	response, err := node.post(a, probed, a.request)
	if err != nil || !response.hasTakenCounts() {
		t.unchecked.Add(unchecked)
		t.undelivered.Add(undelivered)
	}
	if err != nil && a.isLost.Load() {
		err = errLate
	}
	// In TLS 1.3 a server rejects a client certificate after the request was written, and reads none of it.
	isSent = a.sent.Load() && (err == nil || !isTLSFailure(err))
	if wasPrompt := a.timer.Stop(); detach() && wasPrompt && err == nil {
		t.attempts.Put(a)
	} else {
		a.cancel()
	}
	if err != nil || response.isDecision() {
		return response, isSent, err
	}
	isStalled := response.status == http.StatusRequestTimeout && !call.isResent
	if isStalled || response.status == http.StatusUnauthorized && t.token.reload(true) != headers {
		again := *call
		again.isResent, again.needsProbe = call.isResent || isStalled, false
		return t.try(ctx, &again, node, body)
	}
	return response, isSent, nil
}

// appendRest writes what a call has both alone and in a batch: its own headers, and its body.
func (c *call) appendRest(b, body []byte) []byte {
	supports := c.supports
	if c.kind == middlewareCall {
		b = appendHeader(appendHeader(b, readingHeader, serveMuxReading), reportHeader, "refund")
		supports = cmp.Or(supports, supportsLeaseAndWait)
	}
	if supports != "" {
		b = appendHeader(b, supportsHeader, supports)
	}
	if c.charged != "" {
		b = appendHeader(b, chargedHeader, c.charged)
	}
	return append(append(appendCount(b, "Content-Length", int64(len(body))), "\r\n"...), body...)
}

func appendHeader(b []byte, name, value string) []byte {
	return append(append(append(append(b, name...), ": "...), value...), "\r\n"...)
}

func appendCount(b []byte, name string, count int64) []byte {
	return append(strconv.AppendInt(append(append(b, name...), ": "...), count, 10), "\r\n"...)
}

func takeCount(count *atomic.Int64) int64 {
	for {
		all := count.Load()
		if taken := min(all, maxUncheckedPerCall); taken == 0 || count.CompareAndSwap(all, all-taken) {
			return taken
		}
	}
}
