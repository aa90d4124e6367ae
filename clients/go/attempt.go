package tollgate

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// An attempt is the context of one request to one node. Its end closes the request's connection.
// One that succeeds promptly is reused, because a context and a timer are much of the CPU time that the client adds.
type attempt struct {
	context.Context
	cancel  context.CancelFunc
	request []byte      // keeps its room for the next use
	sent    atomic.Bool // the request has a connection, so the node may have counted it
	isLost  atomic.Bool // watch has ended the attempt, whose error is errLate

	timer  *time.Timer // starts watch
	call   call
	target *node

	mu            sync.Mutex
	conn          *conn // while the request has one
	isInterrupted bool
}

func newAttempt(ctx context.Context) *attempt {
	a := &attempt{}
	a.Context, a.cancel = context.WithCancel(ctx)
	context.AfterFunc(a.Context, func() {
		if c := a.interrupt(); c != nil {
			c.close()
		}
	})
	return a
}

// hold reports whether the request may be sent on c.
func (a *attempt) hold(c *conn) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.isInterrupted || a.Err() != nil {
		return false
	}
	a.conn = c
	a.sent.Store(true)
	return true
}

// release reports whether the connection was left alone, so that another call may have it.
func (a *attempt) release() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.conn = nil
	return !a.isInterrupted
}

// interrupt returns the request's connection, if it has one, and keeps any other call from getting it.
func (a *attempt) interrupt() *conn {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.isInterrupted = true
	return a.conn
}

// withdraw closes only the sending half of the connection. That withdraws the check, and an admission that has crossed
// the close can still be read for grace.
func (a *attempt) withdraw(grace time.Duration) {
	if c := a.interrupt(); c != nil && c.closeWrite() {
		time.AfterFunc(grace, a.cancel)
	} else {
		a.cancel()
	}
}

// start arms the watch over a call to target, which is one of all.
func (a *attempt) start(call *call, target *node, all []*node) {
	a.call, a.target = *call, target
	a.sent.Store(false)
	if a.timer == nil {
		a.timer = time.AfterFunc(lateTicks*target.tick, func() { a.watch(&a.call, a.target, all) })
	} else {
		a.timer.Reset(lateTicks * target.tick)
	}
}

// watch lets a late attempt wait until its node is down or has lost it. Cancelling the attempt closes its connection,
// which withdraws a check. It runs from lateTicks after the attempt's start.
func (a *attempt) watch(call *call, target *node, all []*node) {
	defer a.cancel()
	// The timer has overtaken the goroutines that may only be waiting for the CPU.
	for range 3 {
		runtime.Gosched()
	}
	health, wasSent := &target.health, false
	var dueAt time.Duration
	for ; a.Err() == nil && clock() < call.expiresAt; sleep(a, target.pollInterval()) {
		isSent := a.sent.Load()
		if dueAt == 0 || isSent != wasSent {
			if isSent && call.maxWait > 0 && !a.watchWhileHeld(call.maxWait, target, all) {
				return
			}
			wasSent, dueAt = isSent, clock()-lateTicks*target.tick
		}
		isOverdue := clock() > dueAt+ticksPerTimeout*target.tick
		switch {
		case health.isDown() && (isOverdue || !isSent):
			// Not earlier, because a node that is leaving is marked down but still answers the calls that it has.
			return
		case isSent && isOverdue && health.lostBefore.after(dueAt+lateTicks*target.tick):
			a.isLost.Store(true)
			return
		case clock()-dueAt < silentTicks*target.tick:
		case isSent:
			health.suspect()
		default:
			// If the network is gone, probing all nodes at once finds that out within one timeout.
			for _, node := range all {
				node.health.suspect()
			}
		}
	}
}

// watchWhileHeld reports whether the attempt has stayed at its node for the whole wait.
// A held response looks like a stalled node, so only a probe can tell them apart.
func (a *attempt) watchWhileHeld(maxWait time.Duration, target *node, all []*node) bool {
	health, timeout := &target.health, ticksPerTimeout*target.tick
	isOtherUp := func(other *node) bool { return other != target && !other.health.isDown() }
	for end := clock() + maxWait; clock() < end; {
		if sleep(a, min(max(timeout/2, maxPollInterval), end-clock())) != nil {
			return false
		}
		// A node that is leaving is marked down, but still responds, and answers the calls that it has.
		isSilent := !health.heardAt.after(clock() - timeout)
		// Without another node, ending the wait would make the call unavailable.
		if isSilent && clock() < end && !health.ignoresClose.Load() && slices.ContainsFunc(all, isOtherUp) {
			if health.isDown() {
				return false
			}
			health.suspect()
		}
	}
	return true
}
