package tollgate

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const probeInterval = 100 * time.Millisecond

var epoch = time.Now()

// A health decides whether a node is down. Only a probe marks it down or up; a call that fails or is slow asks for one.
type health struct {
	node    *node
	log     *clientLog
	down    atomic.Bool  // calls skip the node; written under mu
	stale   atomic.Bool  // a local shortage prevented the last probe, so a node that is marked down may be back
	heardAt atomic.Int64 // when the node last answered a call or a probe, since epoch

	mu          sync.Mutex
	waiters     []chan<- bool
	stopProbing context.CancelFunc // nil unless probes are running
	closed      bool
}

func (h *health) hear() { h.heardAt.Store(int64(time.Since(epoch))) }

func (h *health) silence() time.Duration { return time.Since(epoch) - time.Duration(h.heardAt.Load()) }

// suspect probes the node, unless that is under way.
func (h *health) suspect() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.startLocked()
}

// confirm reports whether the node is down, once it is marked so or after a probe that starts from now on.
func (h *health) confirm() <-chan bool {
	isDown := make(chan bool, 1)
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.down.Load() {
		isDown <- true
	} else {
		h.waiters = append(h.waiters, isDown)
		h.startLocked()
	}
	return isDown
}

func (h *health) startLocked() {
	if h.stopProbing != nil || h.down.Load() {
		return
	}
	ctx, stop := context.WithCancel(context.Background())
	h.stopProbing = stop
	waiting := len(h.waiters)
	go func() {
		defer stop()
		for h.record(ctx, h.examine(ctx, waiting > 0 || h.down.Load()), waiting) {
			waiting = 0
			sleep(ctx, probeInterval)
		}
	}()
}

// examine returns nil if the node is alive, errOverloaded if it cannot tell, or else the evidence that it is down.
func (h *health) examine(ctx context.Context, mustBeReady bool) error {
	wasDown := h.down.Load()
	if !wasDown {
		// A node at its connection limit answers only on the connections that it has.
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer time.AfterFunc(silentTicks*h.node.tick, func() { h.node.ping(ctx) }).Stop()
	}
	for mayRepeat := !wasDown; ; mayRepeat = false {
		heardAt := h.heardAt.Load()
		status, err := h.node.probe(ctx, h.node.newRequest(ctx, http.MethodGet, "/readyz"), h.node.tick)
		switch {
		case status >= 500 && mustBeReady:
			return fmt.Errorf("status %d", status)
		case err == nil, isMisconfiguration(err):
			// Calls must reach a misconfigured node, so that they report the mistake instead of failing open.
			h.hear()
			return nil
		case errors.Is(err, syscall.ECONNREFUSED), errors.Is(err, syscall.ENOENT):
			return err
		case mayRepeat && !errors.Is(err, errSilent):
			// One broken connection is no evidence.
		case !wasDown && h.heardAt.Load() != heardAt:
			return nil
		default:
			return err
		}
	}
}

// record applies the result of examine, which started with so many waiters. It reports whether to keep probing.
func (h *health) record(ctx context.Context, failure error, waiting int) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if ctx.Err() == nil {
		h.markLocked(failure)
		if h.down.Load() {
			waiting = len(h.waiters)
		}
		for _, waiter := range h.waiters[:waiting] {
			waiter <- h.down.Load()
		}
		h.waiters = h.waiters[waiting:]
	}
	if h.down.Load() && !h.closed {
		return true
	}
	h.stopProbing = nil
	if len(h.waiters) > 0 {
		h.startLocked()
	}
	return false
}

func (h *health) markLocked(failure error) {
	h.stale.Store(failure == errOverloaded)
	isDown := failure != nil
	switch {
	case failure == errOverloaded, h.down.Swap(isDown) == isDown, h.closed:
	case isDown:
		h.log.get().Warn("tollgate: node is down", "node", h.node.name, "error", failure)
		h.node.pool.CloseIdleConnections()
	default:
		h.log.get().Warn("tollgate: node is back", "node", h.node.name)
	}
}

// close stops the probes, except those that calls in progress ask for.
func (h *health) close() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.closed = true
	if h.stopProbing != nil {
		h.stopProbing()
	}
}
