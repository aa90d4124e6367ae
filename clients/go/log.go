package tollgate

import (
	"log/slog"
	"sync"
	"time"
)

// A clientLog is a client's logger.
type clientLog struct {
	logger                                             *slog.Logger
	unavailable, overloaded, withoutPolicy, unrefunded tally
	forfeited                                          tally
}

func newClientLog(logger *slog.Logger, failClosed bool) *clientLog {
	l := &clientLog{logger: logger}
	l.unavailable.warn = func(calls int) {
		l.get().Warn("tollgate: no node responded", "calls", calls, "fail_closed", failClosed)
	}
	l.overloaded.warn = func(calls int) { l.get().Warn("tollgate: overloaded", "refused", calls) }
	l.withoutPolicy.warn = func(calls int) {
		l.get().Warn("tollgate: the node has rejected a file and lacks the policy", "calls", calls, "fail_closed", failClosed)
	}
	l.unrefunded.warn = func(calls int) { l.get().Warn("tollgate: cancelled checks may stay charged", "calls", calls) }
	l.forfeited.warn = func(calls int) {
		l.get().Warn("tollgate: requests were abandoned before their response, and get no refund; "+
			"time handlers out before a proxy gives up", "calls", calls)
	}
	return l
}

// get looks up the default logger each time, because a program may set it after it has created a client.
func (l *clientLog) get() *slog.Logger {
	if l.logger == nil {
		return slog.Default()
	}
	return l.logger
}

// A tally warns of calls at most once a second, with their number.
type tally struct {
	warn func(calls int)

	mu         sync.Mutex
	unreported int
	quiet      *time.Timer // runs for a second after each warning
}

func (t *tally) add() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.unreported++
	if t.quiet == nil {
		t.flushLocked()
	}
}

func (t *tally) flush() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.flushLocked()
}

func (t *tally) flushLocked() {
	t.quiet = nil
	if t.unreported > 0 {
		t.warn(t.unreported)
		t.unreported, t.quiet = 0, time.AfterFunc(time.Second, t.flush)
	}
}
