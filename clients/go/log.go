package tollgate

import (
	"log/slog"
	"sync"
	"time"
)

// A clientLog is a client's logger. It warns of unavailable calls at most once a second, with their number.
type clientLog struct {
	logger     *slog.Logger
	failClosed bool

	mu         sync.Mutex
	unreported int
	quiet      *time.Timer // runs for a second after each warning
}

// get looks up the default logger each time, because a program may set it after it has created a client.
func (l *clientLog) get() *slog.Logger {
	if l.logger == nil {
		return slog.Default()
	}
	return l.logger
}

func (l *clientLog) countUnavailable() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.unreported++
	if l.quiet == nil {
		l.flushLocked()
	}
}

func (l *clientLog) flush() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.flushLocked()
}

func (l *clientLog) flushLocked() {
	l.quiet = nil
	if l.unreported > 0 {
		l.get().Warn("tollgate: no node responded", "calls", l.unreported, "fail_closed", l.failClosed)
		l.unreported, l.quiet = 0, time.AfterFunc(time.Second, l.flush)
	}
}
