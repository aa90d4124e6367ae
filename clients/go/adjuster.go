package tollgate

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	firstBackoff   = 20 * time.Millisecond
	maxRepeats     = 4 // at each node
	maxReturnWait  = 2 * time.Second
	maxUnconfirmed = 10_000
)

type adjustment struct {
	ID       string   `json:"id,omitempty"`
	PermitID string   `json:"permit_id,omitempty"`
	Outcome  string   `json:"outcome,omitempty"`
	Withdraw bool     `json:"withdraw,omitempty"`
	Limits   []string `json:"limits,omitempty"`
	Usage
}

// An adjuster delivers settlements, refunds, reports and releases. Repeating one is safe: a cluster accepts an ID once,
// through whichever node, and a release is idempotent.
type adjuster struct {
	transport *transport

	mu          sync.Mutex
	unconfirmed map[string]string // by ID, the adjustment that may have used it, because its response was lost
}

func (a *adjuster) adjust(ctx context.Context, name string, body adjustment) error {
	onLost := func() { a.remember(body.ID, body.describe(name)) }
	response, err := a.deliver(ctx, call{path: "/v1/" + name, body: body, onLost: onLost})
	isUndelivered := err != nil && !errors.As(err, new(*RequestError)) ||
		err == nil && response.isUnauthorized()
	if isUndelivered && (name == "refund" || name == "settle") {
		a.transport.undelivered.Add(1)
	}
	if err != nil {
		return err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case response.status == http.StatusOK && response.Limits != nil,
		response.status == http.StatusConflict && a.unconfirmed[body.ID] == body.describe(name):
		delete(a.unconfirmed, body.ID)
		return nil
	case response.status == http.StatusNotFound && response.Detail != "":
		return fmt.Errorf("%w: %s", ErrUnknownID, response.Detail)
	}
	return response.requestError()
}

// withdraw is a refund that lets a leaky bucket's turn pass.
func (a *adjuster) withdraw(id string) error {
	return a.adjust(context.Background(), "refund", adjustment{ID: id, Withdraw: true})
}

// deliver repeats an adjustment at each node in turn.
func (a *adjuster) deliver(ctx context.Context, call call) (*response, error) {
	// A node that has just returned stays marked down until its next probe.
	end := time.Now().Add(min(a.transport.timeout, maxReturnWait))
	isUp := func(n *node) bool { return !n.health.down.Load() }
	for !slices.ContainsFunc(a.transport.nodes, isUp) && time.Now().Before(end) {
		if err := sleep(ctx, firstBackoff); err != nil {
			return nil, err
		}
	}
	call.expiresAt = a.transport.expiry()
	isSlow := func(n *node) bool { return n.health.slow.Load() }
	quick := slices.DeleteFunc(slices.Clone(a.transport.nodes), isSlow)
	slow := slices.DeleteFunc(slices.Clone(a.transport.nodes), func(n *node) bool { return slices.Contains(quick, n) })
	var unknown *response
	for _, call.only = range append(quick, slow...) {
		for repeats := 0; ; repeats++ {
			call.isFirstTry = repeats == 0
			response, err := a.transport.post(ctx, call)
			if err == nil && response.status == http.StatusNotFound {
				// Only the node whose fallback decided a check knows its ID.
				unknown = response
				break
			}
			isDeclined := err == nil && response.status == http.StatusServiceUnavailable
			if !isDeclined && err != ErrUnavailable && err != errOverloaded {
				return response, err
			}
			backoff := firstBackoff << repeats
			if call.only.health.down.Load() || repeats == maxRepeats {
				break
			}
			if err := sleep(ctx, backoff); err != nil {
				return nil, err
			}
		}
	}
	if unknown != nil {
		return unknown, nil
	}
	a.transport.log.unavailable.add()
	return nil, ErrUnavailable
}

func (a *adjuster) remember(id, description string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if id == "" || a.unconfirmed[id] != "" {
		return
	}
	for other := range a.unconfirmed {
		if len(a.unconfirmed) < maxUnconfirmed {
			break
		}
		delete(a.unconfirmed, other)
	}
	a.unconfirmed[id] = description
}

// describe returns the same text for a repeat of an ID's adjustment, and for no other.
func (a adjustment) describe(name string) string {
	usage, _ := json.Marshal(a.Usage) // Numbers and strings cannot fail.
	return name + a.Outcome + string(usage) + strings.Join(a.Limits, " ")
}
