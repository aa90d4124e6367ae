package tollgate

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptrace"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	defaultNode         = "http://127.0.0.1:7600"
	defaultTimeout      = 500 * time.Millisecond
	maxBodyBytes        = 1 << 20
	smallBodyBytes      = 4 << 10 // a larger body needs room in the node's request budget
	maxActiveCalls      = 64      // each needs a connection
	maxQueuedCalls      = 10_000
	maxOvertime         = 8 * time.Second // how long a call may outlast its timeout while its node is alive
	maxUncheckedPerCall = 1_000_000_000
	withdrawHeader      = "Tollgate-Withdraw"
	maxStallHeader      = "Tollgate-Max-Stall-Ms"

	// The budget for repeats after a live node has lost a check.
	maxSavedRepeats, callsPerRepeat = 256, 25
)

// A transport queues calls, and chooses their nodes. It repeats a check only after closing its connection, which
// withdraws it.
type transport struct {
	nodes     []*node
	timeout   time.Duration
	overtime  time.Duration
	header    http.Header
	log       *clientLog
	withdraw  func(id string) error // for a check that was decided in a batch after its caller had left
	active    chan struct{}
	attempts  sync.Pool
	queued    atomic.Int64
	unchecked atomic.Int64 // checks that were admitted without a decision, and that no node knows of yet
	owed      atomic.Int64 // the calls that have yet to pay for repeats
	closed    atomic.Bool

	undelivered  atomic.Int64 // refunds and settlements that were given up, and not yet reported
	hasNoBatches atomic.Bool
}

type call struct {
	path       string
	body       any
	header     http.Header   // replaces the usual headers if it is set
	maxWait    time.Duration // how long the node may still hold the response
	waits      bool          // maxWait was not zero at first
	needsProbe bool          // the last attempt has failed, and the next must find a connection that works
	isResent   bool          // the node has asked for this attempt after a stall
	lostAt     *node         // the node that lost the last attempt
	expiresAt  time.Time
	isPeek     bool
	undo       func(*response) // if set, receives a response that arrives after the caller has left

	// For an adjustment:
	only       *node  // the node to try
	onLost     func() // called if the request may have arrived but got no response
	isFirstTry bool   // end after the timeout even if the node is alive, because a repeat follows
}

func (c *call) isAdjustment() bool { return c.only != nil }

// takesSlot is false for a call that waits for its turn, so that it cannot hold up other calls.
func (c *call) takesSlot() bool { return !c.waits }

func newTransport(config Config) (*transport, error) {
	config.Timeout = cmp.Or(config.Timeout, defaultTimeout)
	if config.Timeout < time.Millisecond {
		return nil, fmt.Errorf("Timeout is %v; expected at least time.Millisecond", config.Timeout)
	}
	header, err := callHeader(cmp.Or(config.Token, strings.TrimSpace(os.Getenv("TOLLGATE_TOKEN"))))
	if err != nil {
		return nil, err
	}
	// After a stall of nearly the timeout, a node responds with 408, because an admission could cross the close.
	header.Set(maxStallHeader, fmt.Sprint(config.Timeout.Milliseconds()*4/5))
	if len(config.Nodes) == 0 {
		config.Nodes = strings.Fields(strings.ReplaceAll(os.Getenv("TOLLGATE_URL"), ",", " "))
	}
	if len(config.Nodes) == 0 {
		config.Nodes = []string{defaultNode}
	}
	t := &transport{
		timeout:  config.Timeout,
		overtime: maxOvertime,
		header:   header,
		log:      newClientLog(config.Logger, config.FailClosed),
		active:   make(chan struct{}, maxActiveCalls),
	}
	t.hasNoBatches.Store(config.DisableBatches)
	usesTLS := false
	for _, url := range config.Nodes {
		endpoint, err := parseEndpoint(url, config.TLSConfig)
		if err != nil {
			return nil, err
		}
		usesTLS = usesTLS || endpoint.tls != nil
		t.nodes = append(t.nodes, newNode(endpoint, header, t.timeout, t.log, len(config.Nodes) == 1))
	}
	if config.TLSConfig != nil && !usesTLS {
		return nil, errors.New("TLSConfig needs an https:// URL")
	}
	// A resolver takes two, and another goroutine may win the race for a released one.
	spares.keep(len(t.nodes) + 3)
	return t, nil
}

func callHeader(token string) (http.Header, error) {
	header := http.Header{
		"Content-Type": {"application/json"},
		"User-Agent":   {"tollgate-go/" + version},
		withdrawHeader: {"if-direct"},
		"Connection":   {"keep-alive, tollgate"}, // shows the node that there is no HTTP proxy, which would change it
	}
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
		node.health.close()
		node.pool.CloseIdleConnections()
	}
	t.log.unavailable.flush()
	t.log.overloaded.flush()
	t.log.withoutPolicy.flush()
	t.log.unrefunded.flush()
	t.log.forfeited.flush()
}

// post fails with ErrUnavailable, errOverloaded, ErrClosed, a *RequestError or the error of ctx.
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
	// The node may reset the connection instead of reading such a body.
	if len(body) > maxBodyBytes {
		return nil, &RequestError{Status: http.StatusRequestEntityTooLarge, Detail: "the request is larger than 1 MiB"}
	}
	if _, err := t.choose(&call); err != nil {
		return nil, err
	}
	if call.waits = call.maxWait > 0; !call.isAdjustment() {
		call.expiresAt = t.expiry().Add(call.maxWait)
	}
	if t.owed.Load() > 0 {
		t.owed.Add(-1)
	}
	if call.takesSlot() {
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
func (t *transport) expiry() time.Time { return time.Now().Add(t.timeout + t.overtime) }

// choose returns the first node that is up. It avoids those that are slow, or have lost the call.
func (t *transport) choose(call *call) (best *node, err error) {
	err = ErrUnavailable
	for _, node := range t.nodes {
		switch {
		case call.isAdjustment() && node != call.only:
		case node.health.down.Load():
			if node.health.stale.Load() {
				err = errOverloaded
			}
		case !node.health.slow.Load() && node != call.lostAt:
			return node, nil
		case best == nil || best == call.lostAt:
			best = node
		}
	}
	if best != nil {
		err = nil
	}
	return best, err
}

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

// send tries the nodes, and then frees the call's slot.
func (t *transport) send(caller context.Context, call *call, body []byte) (*response, error) {
	if call.takesSlot() {
		defer func() { <-t.active }()
	}
	for {
		node, err := t.choose(call)
		if err != nil {
			return nil, cmp.Or(caller.Err(), err)
		}
		if time.Until(call.expiresAt) <= 0 {
			return nil, errOverloaded
		}
		response, isSent, err := t.tryTogether(caller, call, node, body)
		switch {
		case err == nil:
			return response, nil
		case isMisconfiguration(err):
			return nil, &RequestError{Detail: fmt.Sprintf("%s: %v", node.name, err), Err: err}
		case isSent && call.isAdjustment():
			call.onLost()
			if caller.Err() == nil {
				return nil, ErrUnavailable
			}
		}
		if caller.Err() != nil {
			// Otherwise impatient callers would stay on a hung node.
			node.health.suspect()
			return nil, caller.Err()
		}
		select {
		case <-caller.Done():
			return nil, caller.Err()
		case isDown := <-node.health.confirm():
			call.needsProbe = isSent || !isDown
			if call.waits {
				// A call expires as long after the end of its wait as a new call does after now.
				call.maxWait = max(call.expiresAt.Sub(t.expiry()), 0)
			}
			switch {
			case isSent && t.takeRepeat(call, node, isDown, err), !isSent && (isDown || !isShortage(err)):
			case isDown:
				return nil, ErrUnavailable
			default:
				return nil, errOverloaded
			}
		}
	}
}

// takeRepeat reports whether to repeat a check: once, but a waiting one after each node that goes down, and an
// overtaken one each time.
func (t *transport) takeRepeat(call *call, node *node, isDown bool, cause error) bool {
	isFirst := call.lostAt == nil
	call.lostAt = node
	if isDown && call.maxWait > 0 {
		return node.health.mayWithdraw()
	}
	if !node.health.withdraws.Load() || time.Now().After(call.expiresAt) {
		return false
	}
	if isDown {
		return isFirst
	}
	// This needs no budget: it happens once in a timeout, and only while the nodes that answer have no backlog.
	if cause == errOvertaken {
		return true
	}
	if !isFirst || t.owed.Load() >= maxSavedRepeats*callsPerRepeat {
		return false
	}
	t.owed.Add(callsPerRepeat)
	return true
}

// try makes one attempt, which also reports the unchecked requests and undelivered adjustments.
func (t *transport) try(ctx context.Context, call *call, node *node, body []byte) (_ *response, isSent bool, _ error) {
	pool := node.pool
	if call.needsProbe {
		// Behind a balancer, only a response shows that a connection does not lead to the same stalled node.
		reply := node.probe(ctx, readiness, probeConnections)
		defer reply.close()
		if reply.err != nil && reply.err != errOverloaded {
			return nil, false, reply.err
		} else if reply.conn != nil {
			pool = node.poolOf(reply.conn)
		}
		if call.lostAt == node {
			node.skipTurn()
		}
	}
	// A caller's trace hooks are in its context, so such an attempt is not shared.
	isTraced := isTraced(ctx)
	var a *attempt
	if isTraced {
		a = newAttempt(ctx)
	} else if a, _ = t.attempts.Get().(*attempt); a == nil {
		a = newAttempt(context.Background())
	}
	detach := func() bool { return true }
	if ctx.Done() != nil {
		detach = context.AfterFunc(ctx, a.cancel)
	}
	a.start(call, node, t.nodes)
	unchecked := takeCount(&t.unchecked)
	undelivered := takeCount(&t.undelivered)
	response, err := node.post(pool, a, call, body, unchecked, undelivered)
	if err != nil || response.isUnauthorized() || response.status == http.StatusRequestTimeout {
		t.undelivered.Add(undelivered)
	}
	if err != nil {
		t.unchecked.Add(unchecked)
		if a.overtaken.Load() {
			err = errOvertaken
		}
	}
	isSent = a.sent.Load()
	if wasPrompt := a.timer.Stop(); detach() && wasPrompt && err == nil && !isTraced {
		t.attempts.Put(a)
	} else {
		a.cancel()
	}
	if err == nil && response.status == http.StatusRequestTimeout && !call.isResent {
		t.unchecked.Add(unchecked)
		again := *call
		again.isResent, again.needsProbe = true, false
		return t.try(ctx, &again, node, body)
	}
	return response, isSent, err
}

func isTraced(ctx context.Context) bool { return httptrace.ContextClientTrace(ctx) != nil }

func takeCount(count *atomic.Int64) int64 {
	for {
		all := count.Load()
		if taken := min(all, maxUncheckedPerCall); taken == 0 || count.CompareAndSwap(all, all-taken) {
			return taken
		}
	}
}
