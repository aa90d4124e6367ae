package tollgate

import (
	"context"
	"net"
	"net/http/httptrace"
	"sync/atomic"
	"time"
)

// An attempt is the context of one request to one node. Package http passes its values on to the dial.
type attempt struct {
	context.Context
	cancel context.CancelFunc
	trace  httptrace.ClientTrace
	conn   net.Conn
	sent   atomic.Bool // the request has a connection, so the node may have counted it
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
	a.Context, a.cancel = context.WithCancel(httptrace.WithClientTrace(ctx, &a.trace))
	return a
}

func (a *attempt) Value(key any) any {
	if key == (attemptKey{}) {
		return a
	}
	return a.Context.Value(key)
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
