package tollgate

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

const (
	probeInterval = 100 * time.Millisecond
	clearProbes   = 4 // a call is lost once this many later probes in a row have reported no backlog
	backlogHeader = "Tollgate-Backlog"
)

var epoch = time.Now().Add(-time.Hour) // so that zero is long ago

func clock() time.Duration { return time.Since(epoch) }

// An instant is a reading of clock that goroutines share.
type instant struct{ atomic.Int64 }

func (i *instant) after(other time.Duration) bool { return i.Load() > int64(other) }

// A state is what a probe has found.
type state int

const (
	stateReady   state = iota
	stateBusy          // the node has a backlog, or this process lacks the resources to ask
	stateUnready       // a server responds, but not as a ready node does
	stateDown
)

// A health decides whether a node is down, and which of its late calls are lost. A call that fails or is late asks for
// a probe.
type health struct {
	node  *node
	down  atomic.Bool // until a probe succeeds; written under mu
	stale atomic.Bool // a local shortage prevented the last probe, so a node that is marked down may be back

	// Whether the last response confirmed that a close cancels a check, or did not. Both are false before the first.
	withdraws, ignoresClose atomic.Bool

	heardAt, answeredAt, decidedAt instant // the last response: any, the node's own to a call, and a decision
	lostBefore, restsUntil         instant // no backlog explains a call that was late before lostBefore

	mu          sync.Mutex
	cause       error // why the node is down or rests
	waiters     []chan<- state
	stopProbing context.CancelFunc // nil unless probes are running
	probedAt    time.Duration
	clearSince  []time.Duration // when the last probes began, if they reported no backlog
	closed      bool
}

func (h *health) isDown() bool {
	return h.down.Load() || h.restsUntil.after(0) && h.restsUntil.after(clock())
}

// failure returns why the node was last down.
func (h *health) failure() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return fmt.Errorf("%s: %w", h.node.name, h.cause)
}

// hear records a response, and returns its time.
func (h *health) hear(status int, header http.Header) int64 {
	now := int64(clock())
	h.heardAt.Store(now)
	if status < 500 {
		confirms := header[withdrawHeader] != nil
		h.withdraws.Store(confirms)
		h.ignoresClose.Store(!confirms)
	}
	return now
}

// rest makes a node that answers only probes count as down for two timeouts.
func (h *health) rest() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.isDown() {
		h.cause = errLate
		h.restLocked()
		h.node.log.get().Error("tollgate: node is unresponsive", "node", h.node.name, "error", errLate)
	}
}

func (h *health) restLocked() { h.restsUntil.Store(int64(clock() + 2*ticksPerTimeout*h.node.tick)) }

// suspect probes the node, unless that is under way or has just been done.
func (h *health) suspect() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if clock() > h.probedAt+silentTicks*h.node.tick {
		h.startLocked()
	}
}

// confirm returns the node's state, once it is down or after a probe that starts from now on.
func (h *health) confirm(ctx context.Context) (state, error) {
	found := make(chan state, 1)
	h.mu.Lock()
	if h.isDown() {
		found <- stateDown
	} else {
		h.waiters = append(h.waiters, found)
		h.startLocked()
	}
	h.mu.Unlock()
	select {
	case state := <-found:
		return state, nil
	case <-ctx.Done():
		return stateDown, ctx.Err()
	}
}

func (h *health) startLocked() {
	if h.stopProbing != nil || h.down.Load() {
		return
	}
	ctx, stop := context.WithCancel(context.Background())
	h.stopProbing, h.probedAt = stop, clock()
	waiting := len(h.waiters)
	go func() {
		defer stop()
		for wasDown := false; ; wasDown = true {
			found, cause := h.examine(ctx, wasDown, wasDown || waiting > 0)
			if !h.record(ctx, found, cause, waiting) {
				return
			}
			waiting = 0
			sleep(ctx, probeInterval)
		}
	}()
}

// examine returns the node's state, with the evidence if it is down, or with errOverloaded if it cannot tell.
func (h *health) examine(ctx context.Context, wasDown, mustBeReady bool) (state, error) {
	start, silence, connections := clock(), silentTicks*h.node.tick, 1
	if !wasDown {
		connections = probeConnections
		// A node at its connection limit answers only on the connections that it has.
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer time.AfterFunc(silence, func() { h.node.ping(ctx) }).Stop()
	}
	reply := h.node.probe(ctx, connections)
	reply.close()
	backlog := reply.header.Get(backlogHeader)
	hasBacklog := backlog != "" && backlog != "0"
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.clearSince = append(h.clearSince, start); reply.err != nil || hasBacklog {
		h.clearSince = nil
	} else if len(h.clearSince) == clearProbes {
		h.lostBefore.Store(int64(h.clearSince[0]))
		h.clearSince = h.clearSince[1:]
	}
	// In a flood, a proxy may fail a probe and still pass checks on.
	isOverflowing := backlog == "" && h.decidedAt.after(start-silence)
	switch {
	case reply.err == errOverloaded:
		return stateBusy, errOverloaded
	case reply.err != nil && (wasDown || isRefusal(reply.err) || isTLSFailure(reply.err) || !h.heardAt.after(start)):
		return stateDown, reply.err
	case reply.status >= 500 && mustBeReady && !isOverflowing:
		return stateDown, fmt.Errorf("status %d", reply.status)
	case hasBacklog:
		return stateBusy, nil
	case reply.err == nil && reply.status != http.StatusOK:
		return stateUnready, nil
	}
	return stateReady, nil
}

// record applies the result of examine, which started with so many waiters. It reports whether to keep probing.
func (h *health) record(ctx context.Context, found state, cause error, waiting int) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if ctx.Err() == nil {
		if h.markLocked(cause); found == stateDown {
			waiting = len(h.waiters)
		}
		for _, waiter := range h.waiters[:waiting] {
			waiter <- found
		}
		h.waiters = h.waiters[waiting:]
	}
	if h.down.Load() {
		if !h.closed {
			return true
		}
		// No probe will find that the node is back, so a later check must.
		h.restLocked()
		h.down.Store(false)
	}
	h.stopProbing = nil
	if len(h.waiters) > 0 {
		h.startLocked()
	}
	return false
}

func (h *health) markLocked(cause error) {
	if h.stale.Store(cause == errOverloaded); cause == errOverloaded {
		return
	}
	isDown := cause != nil
	if isDown {
		h.cause = cause
	}
	switch {
	case h.down.Swap(isDown) == isDown, h.closed:
	case isDown:
		h.node.log.get().Error("tollgate: node is down", "node", h.node.name, "error", cause)
		h.node.pool.closeIdle()
	default:
		h.node.log.get().Warn("tollgate: node is back", "node", h.node.name)
	}
}

// close stops the probes, except those that calls ask for.
func (h *health) close() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.closed = true
	if h.stopProbing != nil {
		h.stopProbing()
	}
}
