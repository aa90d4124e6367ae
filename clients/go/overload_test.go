//go:build unix

package tollgate_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"tollgate"
)

// burst makes checks at once, each after some CPU-bound work, and counts their outcomes.
func (c *testClient) burst(checks int, work time.Duration) map[string]int {
	request, outcomes, counts := hourly(0), make(chan string, checks), map[string]int{}
	for range checks {
		go func() {
			for start := time.Now(); time.Since(start) < work; {
			}
			outcomes <- c.outcome(request)
		}()
	}
	for range checks {
		counts[<-outcomes]++
	}
	return counts
}

// exhaustDescriptors takes every free descriptor until the test ends. The test cannot be parallel.
func exhaustDescriptors(t *testing.T) {
	var limit syscall.Rlimit
	check(syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit))
	check(syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: min(limit.Cur, 1024), Max: limit.Max}))
	t.Cleanup(func() { check(syscall.Setrlimit(syscall.RLIMIT_NOFILE, &limit)) })
	for file, err := os.Open(os.DevNull); err == nil; file, err = os.Open(os.DevNull) {
		t.Cleanup(func() { file.Close() })
	}
}

func hangOnCalls(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Tollgate-Backlog", "9")
	if r.Method == http.MethodPost {
		hang(w, r)
	}
}

func TestThousandsOfRunnableGoroutinesAreNoOutage(t *testing.T) {
	forbidLeaks(t)
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	client := configure(t, tollgate.Config{Nodes: shared.urls()[:1], Timeout: brief})
	client.ExtendOvertime()
	equal(t, "outcomes", client.burst(2000, time.Millisecond), map[string]int{"refused": 2000})
	equal(t, "warnings", client.logged("level="), 0)
}

func TestAFullQueueIsOverloaded(t *testing.T) {
	forbidLeaks(t)
	held, release := context.WithCancel(ctx)
	defer release()
	client := connect(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
		// Close reports the cancelled refund, and would wait for that call.
		if held.Err() == nil {
			hangOnCalls(w, r)
		}
	}))
	for range 64 + 10_000 {
		go client.Check(held, tollgate.Request{})
	}
	waitFor(t, "the queue to fill", func() bool { return client.Queued() == 10_000 })
	d := must(client.Check(ctx, hourly(1)))
	equal(t, "decision", []any{d.Allowed, d.Reason, d.Unavailable, d.RetryAfter}, []any{false, "overloaded", false, time.Second})
	wantError(t, client.Refund(ctx, d), tollgate.ErrUnavailable)
	got := send(serveLimited(t, tollgate.Options{Client: client.Client}), rawRequest{})
	wantRefusal(t, got, 503, "overloaded")
	equal(t, "Retry-After", got.Header.Get("Retry-After"), "1")
	waitFor(t, "the warnings", func() bool { return client.logged("refused=1") == 2 })
	go client.Refund(held, &tollgate.Decision{ID: "a"})
	waitFor(t, "an adjustment to be queued", func() bool { return client.Queued() == 10_001 })
}

func TestCallsThatExpireBehindABacklogAreOverloaded(t *testing.T) {
	t.Parallel()
	client := configure(t, tollgate.Config{Nodes: []string{serve(t, hangOnCalls)}, Timeout: 2 * brief})
	client.RemoveOvertime()
	equal(t, "outcomes", client.burst(100, 0), map[string]int{"overloaded": 100})
}

func TestANodeThatAcceptsNoMoreConnectionsIsAlive(t *testing.T) {
	t.Parallel()
	var connections, probes atomic.Int64
	full, makeRoom := context.WithCancel(ctx)
	node := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet && probes.Add(1) == 2 {
			makeRoom()
		}
		eventually(func() bool { return connections.Load() > 1 })
		io.WriteString(w, admitted)
	}))
	node.Config.ConnContext = func(ctx context.Context, _ net.Conn) context.Context {
		if connections.Add(1) > 1 {
			<-full.Done()
		}
		return ctx
	}
	node.Start()
	defer node.Close()
	defer makeRoom()
	client := configure(t, tollgate.Config{Nodes: []string{node.URL}, Timeout: 2 * brief})
	equal(t, "outcomes", client.burst(2, 0), map[string]int{"allowed": 2})
}

func TestALackOfDescriptorsIsNoOutage(t *testing.T) {
	forbidLeaks(t)
	url := shared.urls()[0]
	warm, cold, named := connect(t, url), connect(t, url), connect(t, strings.Replace(url, "127.0.0.1", "localhost", 1))
	dead := connect(t, deadURL(t))
	equal(t, "outcome", warm.outcome(hourly(0)), "refused")
	exhaustDescriptors(t)
	equal(t, "with a pooled connection", warm.burst(200, 0), map[string]int{"refused": 200})
	equal(t, "without one", cold.outcome(hourly(0)), "overloaded")
	equal(t, "with a host name", named.outcome(hourly(0)), "overloaded")
	equal(t, "with a dead node", dead.outcome(hourly(0)), "failed_open")
}

func TestALackOfDescriptorsKeepsNoNodeDown(t *testing.T) {
	forbidLeaks(t)
	late := t.TempDir() + "/s"
	socket := strings.TrimPrefix(startSingleNode(t, "a-token-of-the-single-node"), "unix://")
	client := connect(t, "unix://"+late)
	exhaustDescriptors(t)
	equal(t, "outcome", client.outcome(hourly(0)), "failed_open")
	check(os.Symlink(socket, late))
	waitFor(t, "the node", func() bool { return client.logged("node is back") == 1 })
}

func TestALackOfDescriptorsDelaysNoRotation(t *testing.T) {
	folder := t.TempDir()
	node := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer new" {
			http.Error(w, `{"status":401,"detail":"wrong token"}`, http.StatusUnauthorized)
			return
		}
		io.WriteString(w, admitted)
	})
	client := configure(t, tollgate.Config{Nodes: []string{node}, TokenFile: writeFile(folder, "token", "old")})
	equal(t, "outcome with the old token", client.outcome(hourly(1)), "error")
	writeFile(folder, "token", "new")
	exhaustDescriptors(t)
	equal(t, "outcome with the new token", client.outcome(hourly(1)), "allowed")
}
