package tollgate

import (
	"context"
	"net"
	"net/http/httptrace"
	"sync/atomic"
	"time"
)

// An attempt is the context of one request to one node. Package http passes its values on to the dial.
// One that succeeds promptly is reused, because a context and a timer are much of the CPU time that the client adds.
type attempt struct {
	context.Context
	cancel context.CancelFunc
	trace  httptrace.ClientTrace
	conn   net.Conn
	sent   atomic.Bool // the request has a connection, so the node may have counted it

	timer  *time.Timer // starts watch
	call   *call
	target *node
}

type attemptKey struct{}

func newAttempt(ctx context.Context) *attempt {
	a := &attempt{}
	// Package http asks for another connection only if it wrote nothing to the first.
	a.trace.GetConn = func(string) { a.sent.Store(false) }
	a.trace.GotConn = func(info httptrace.GotConnInfo) {
		a.conn = info.Conn
		a.sent.Store(true)
	}
	ctx = context.WithValue(ctx, attemptKey{}, a)
	a.Context, a.cancel = context.WithCancel(httptrace.WithClientTrace(ctx, &a.trace))
	return a
}

// start arms the watch over a call to target, which is one of all.
func (a *attempt) start(call *call, target *node, all []*node) {
	a.call, a.target = call, target
	a.sent.Store(false)
	if a.timer == nil {
		a.timer = time.AfterFunc(silentTicks*target.tick, func() { a.watch(a.call, a.target, all) })
	} else {
		a.timer.Reset(silentTicks * target.tick)
	}
}

// watch lets a slow attempt wait for as long as its node is alive. It runs from silentTicks after the attempt's start.
func (a *attempt) watch(call *call, target *node, all []*node) {
	defer a.cancel()
	dueAt := time.Now().Add((ticksPerTimeout-silentTicks)*target.tick + call.maxWait)
	if a.sent.Load() && sleep(a, call.maxWait) != nil {
		return
	}
	for ; a.Err() == nil && time.Now().Before(call.expiresAt); sleep(a, target.pollInterval()) {
		isSent, isDown := a.sent.Load(), target.health.down.Load()
		switch {
		case !isSent && isDown:
			return
		case isSent && (isDown || call.isFirstTry) && time.Now().After(dueAt):
			// Not earlier, because a node that is leaving is marked down but still answers the calls that it has.
			return
		case target.health.silence() < silentTicks*target.tick:
		case isSent:
			target.health.suspect()
		default:
			// If the network is gone, probing all nodes at once finds that out within one timeout.
			for _, node := range all {
				node.health.suspect()
			}
		}
	}
}
