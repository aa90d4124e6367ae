package tollgate

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

const (
	probeInterval = 100 * time.Millisecond
	clearProbes   = 4 // a call is lost once this many later probes in a row have reported no backlog

	// A node is slow after so many late calls without such a gap, and until so many trials in a row are quick.
	slowCalls, slowGap, quickTrials = 5, 2 * time.Second, 20
)

var errOnlyProbes = errors.New("it answers only probes")

var epoch = time.Now().Add(-time.Hour) // so that zero is long ago

func clock() time.Duration { return time.Since(epoch) }

// An instant is a reading of clock that goroutines share.
type instant struct{ atomic.Int64 }

func (i *instant) after(other time.Duration) bool { return i.Load() > int64(other) }

// A health decides whether a node is down or slow, and which of its late calls are lost. A call that fails or is late
// asks for a probe.
type health struct {
	node      *node
	log       *clientLog
	isAlone   bool
	down      atomic.Bool // calls skip the node; written under mu
	slow      atomic.Bool // calls prefer other nodes
	stale     atomic.Bool // a local shortage prevented the last probe, so a node that is marked down may be back
	withdraws atomic.Bool // the node rolls back a check whose connection is closed

	heardAt, answeredAt, unconfirmedAt instant // the last response: any, to a call, and without support for withdrawal
	lostBefore                         instant // no backlog explains a call that was late before this

	mu                    sync.Mutex
	waiters               []chan<- bool
	stopProbing           context.CancelFunc // nil unless probes are running
	probedAt, lateEndedAt time.Duration
	clearSince            []time.Duration // when the last probes began, if they reported no backlog
	lateCalls             int
	closed                bool
}

// hear records a response, and returns its time.
func (h *health) hear(status int, header http.Header) int64 {
	now := clock()
	h.heardAt.Store(int64(now))
	if status < 500 && header != nil {
		if header[withdrawHeader] == nil {
			h.unconfirmedAt.Store(int64(now))
		}
		// Behind an HTTP proxy, some nodes may confirm withdrawal while others do not.
		h.withdraws.Store(!h.unconfirmedAt.after(now - idleTimeout))
	}
	return int64(now)
}

// mayWithdraw, unlike withdraws, also holds before the node's first response.
func (h *health) mayWithdraw() bool { return h.withdraws.Load() || !h.unconfirmedAt.after(0) }

// suspect probes the node, unless that is under way or has just been done.
func (h *health) suspect() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if clock() > h.probedAt+silentTicks*h.node.tick {
		h.startLocked()
	}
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

// countLate counts the end of a late call. The calls of one stall count once.
func (h *health) countLate(dueAt time.Duration) {
	h.mu.Lock()
	if dueAt > h.lateEndedAt+slowGap {
		h.lateCalls = 0
	}
	isNew := dueAt > h.lateEndedAt
	if isNew {
		h.lateCalls, h.lateEndedAt = h.lateCalls+1, clock()
	}
	isSlow := isNew && h.lateCalls >= slowCalls
	h.mu.Unlock()
	if isSlow {
		h.markSlow(nil)
	}
}

// markSlow makes calls prefer other nodes. With a failure, the node is also down until it answers a trial.
func (h *health) markSlow(failure error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.down.Load() || h.closed || (failure == nil && h.isAlone) {
		return
	}
	if failure != nil {
		h.startLocked()
		h.markLocked(failure)
	} else if !h.slow.Load() {
		h.log.get().Warn("tollgate: node is slow, so calls prefer the other nodes", "node", h.node.name)
	}
	if !h.slow.Swap(true) {
		go h.awaitQuickTrials()
	}
}

func (h *health) awaitQuickTrials() {
	for quick := 0; quick < quickTrials; quick++ {
		// Without jitter, the trials could keep pace with a CPU quota.
		time.Sleep(probeInterval/2 + time.Duration(rand.Int63n(int64(probeInterval))))
		if !h.slow.Load() {
			return
		}
		ctx, cancel := context.WithTimeout(context.Background(), ticksPerTimeout*h.node.tick)
		if end := clock() + lateTicks*h.node.tick; h.down.Load() || !h.node.ping(ctx, trial) || clock() > end {
			quick = -1
		}
		cancel()
	}
	h.slow.Store(false)
	h.log.get().Warn("tollgate: node is quick again", "node", h.node.name)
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
		for wasDown := false; h.record(ctx, h.examine(ctx, wasDown, waiting > 0), wasDown, waiting); wasDown = true {
			waiting = 0
			sleep(ctx, probeInterval)
		}
	}()
}

// examine returns nil if the node is alive, errOverloaded if it cannot tell, or else the evidence that it is down.
func (h *health) examine(ctx context.Context, wasDown, mustBeReady bool) error {
	start, question, connections := clock(), readiness, 1
	if !wasDown {
		connections = probeConnections
		// A node at its connection limit answers only on the connections that it has.
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer time.AfterFunc(silentTicks*h.node.tick, func() { h.node.ping(ctx, readiness) }).Stop()
	} else if h.slow.Load() {
		question = trial
	}
	reply := h.node.probe(ctx, question, connections)
	reply.close()
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.clearSince = append(h.clearSince, start); reply.header.Get("Tollgate-Backlog") != "0" {
		h.clearSince = nil
	} else if len(h.clearSince) == clearProbes {
		h.lostBefore.Store(int64(h.clearSince[0]))
		h.clearSince = h.clearSince[1:]
	}
	switch {
	case reply.status >= 500 && (mustBeReady || wasDown):
		return fmt.Errorf("status %d", reply.status)
	case isMisconfiguration(reply.err):
		// Calls must reach a misconfigured node, so that they report the mistake instead of failing open.
		return nil
	case !wasDown && !isRefusal(reply.err) && h.heardAt.after(start):
		return nil
	}
	return reply.err
}

// record applies the result of examine, which started with so many waiters. It reports whether to keep probing.
func (h *health) record(ctx context.Context, failure error, wasDown bool, waiting int) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if ctx.Err() == nil {
		// markSlow may have marked the node down meanwhile.
		if h.down.Load() == wasDown {
			h.markLocked(failure)
		}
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
	h.slow.Store(false)
	if h.stopProbing != nil {
		h.stopProbing()
	}
}
