//go:build unix

package tollgate_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"tollgate"
)

func TestLocalNodeIsKilledRestartedAndPaused(t *testing.T) {
	forbidLeaks(t)
	cluster := startCluster(3)
	t.Cleanup(cluster.stop)
	client := configure(t, tollgate.Config{Nodes: cluster.urls(), Timeout: 2 * brief})
	observer := connect(t, cluster.urls()[1])
	// The second node owns these counters, so their counts are exact whatever happens to the first.
	newCounter := func(limit int64) (request tollgate.Request) {
		waitFor(t, "a key of n2", func() bool {
			request = hourly(limit)
			return observer.peek(request).Node == "n2"
		})
		return request
	}
	exhausted, counted := newCounter(1), newCounter(100)
	equal(t, "outcome", client.outcome(exhausted), "allowed")
	wantLimitsHold := func(when string, used int64) {
		t.Helper()
		equal(t, "outcome "+when, client.outcome(exhausted), "refused")
		equal(t, "remaining "+when, must(client.Check(ctx, counted)).Remaining, 100-used)
	}
	wantLimitsHold("at first", 1)

	observer.Close()
	cluster.kill(0)
	waitFor(t, "the connection to end", func() bool { return !isRunning("net/http.(*persistConn)") })
	wantLimitsHold("after the kill", 2)

	local := startNode(t, cluster.Nodes[0].Config)
	waitFor(t, "the restart", func() bool { return client.logged("node is back") == 1 })
	wantLimitsHold("after the restart", 3)

	pause(local)
	equal(t, "outcome of the call to the paused node", client.outcome(counted), "allowed")
	wantLimitsHold("during the pause", 5)

	check(local.Signal(syscall.SIGCONT))
	waitFor(t, "the node to resume", func() bool { return client.logged("node is back") == 2 })
	equal(t, "outages", client.logged("node is down"), 2)
	if used := connect(t, cluster.urls()[1]).peek(counted).Used; used != 5 {
		t.Errorf("5 calls were counted %d times", used)
	}
}

func TestACallNamesThePackageAndAsksForWithdrawal(t *testing.T) {
	headers := make(chan http.Header, 1)
	client := connect(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
		headers <- r.Header
		io.WriteString(w, admitted)
	}))
	client.outcome(hourly(1))
	header := <-headers
	equal(t, "User-Agent", header.Get("User-Agent"), "tollgate-go/"+tollgate.Version)
	equal(t, "Tollgate-Withdraw", header.Get("Tollgate-Withdraw"), "if-direct")
	equal(t, "Connection", header.Get("Connection"), "keep-alive, tollgate")
}

func TestANodeThatAnswersOnlyProbesRestsAndReturns(t *testing.T) {
	t.Parallel()
	var isBack atomic.Bool
	var received atomic.Int64
	client := configure(t, tollgate.Config{Timeout: brief, Nodes: []string{serve(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Tollgate-Withdraw", "on-close")
		if isBack.Load() {
			io.WriteString(w, admitted)
		} else if r.Method == http.MethodPost {
			received.Add(1)
			hang(w, r)
		}
	})}})
	equal(t, "outcome", client.outcome(hourly(1)), "failed_open")
	equal(t, "checks received", received.Load(), 2)
	equal(t, "errors", client.logged("node is unresponsive"), 1)
	isBack.Store(true)
	waitFor(t, "the rest to end", func() bool { return client.outcome(hourly(1)) == "allowed" })
}

func TestAProxyThatFailsProbesBetweenDecisionsKeepsItsNodeUp(t *testing.T) {
	t.Parallel()
	var received atomic.Int64
	client := connect(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet || received.Add(1) == 2 {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		io.WriteString(w, admitted)
	}))
	for _, want := range []string{"allowed", "failed_open", "allowed"} {
		equal(t, "outcome", client.outcome(hourly(1)), want)
	}
}

func TestOnlyAConnectionToANodeOutlastsAnError(t *testing.T) {
	for body, want := range map[string]int{`{"status":404,"detail":"unknown policy"}`: 1, `{"detail":"Not Found"}`: 3} {
		peers := make(chan string, 3)
		client := connect(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
			peers <- r.RemoteAddr
			http.Error(w, body, http.StatusNotFound)
		}))
		connections := map[string]bool{}
		for range cap(peers) {
			equal(t, "outcome", client.outcomeOf(tollgate.Options{}), "failed_open")
			connections[<-peers] = true
		}
		equal(t, "connections for "+body, len(connections), want)
	}
}

func TestARejectedTokenMovesAnAdjustmentToTheNextNode(t *testing.T) {
	rejecting := serve(t, func(w http.ResponseWriter, _ *http.Request) { http.Error(w, `{"detail":"wrong token"}`, 401) })
	client := connect(t, rejecting, serve(t, respondWith(admitted)))
	wantError(t, client.Refund(ctx, &tollgate.Decision{ID: "a"}), nil)
	equal(t, "errors", client.logged("wrong token"), 1)
}

func TestTheUncheckedCountSurvivesRejections(t *testing.T) {
	responses := [][2]string{{"401", `{"detail":"no"}`}, {"403", `{"detail":"no"}`}, {"404", "no"}, {"200", admitted}, {"200", admitted}}
	counts := make(chan string, len(responses))
	client := connect(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
		response := responses[len(counts)]
		counts <- r.Header.Get("Tollgate-Unchecked")
		http.Error(w, response[1], must(strconv.Atoi(response[0])))
	}))
	for range responses {
		client.outcomeOf(tollgate.Options{})
	}
	for _, want := range []string{"", "1", "2", "3", ""} {
		equal(t, "count", <-counts, want)
	}
}

func TestAnIDThatOneNodeDoesNotKnowIsSentToTheNext(t *testing.T) {
	client := connect(t, serve(t, http.NotFound), serve(t, respondWith(admitted)))
	wantError(t, client.Refund(ctx, &tollgate.Decision{ID: "a"}), nil)
}

func TestCancellingLeavesAHealthyNodeUp(t *testing.T) {
	forbidLeaks(t)
	leaving, leave := context.WithCancel(ctx)
	defer leave()
	var received atomic.Int64
	node := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost && received.Add(1) == 1 {
			leave()
			hang(w, r)
		}
		io.WriteString(w, admitted)
	})
	client := connect(t, node, node)
	for range 2 {
		_, err := client.Check(leaving, hourly(1))
		wantError(t, err, context.Canceled)
	}
	equal(t, "outcome", client.outcome(hourly(1)), "allowed")
	equal(t, "checks received", received.Load(), 2)
	equal(t, "warnings", client.logged("level="), 0)
}

func TestAShortDeadlineStillFindsAHungNode(t *testing.T) {
	forbidLeaks(t)
	client := configure(t, tollgate.Config{Nodes: []string{serve(t, hang), shared.urls()[0]}, Timeout: brief})
	waitFor(t, "a decision from the second node", func() bool {
		hurried, cancel := context.WithTimeout(ctx, brief/10)
		defer cancel()
		decision, err := client.Check(hurried, hourly(1))
		if err != nil {
			wantError(t, err, context.DeadlineExceeded)
		}
		return err == nil && decision.Enforced
	})
}

func TestTheTimeoutCoversTheBody(t *testing.T) {
	t.Parallel()
	client := configure(t, tollgate.Config{Timeout: brief, Nodes: []string{serve(t, func(w http.ResponseWriter, r *http.Request) {
		http.NewResponseController(w).Flush()
		hang(w, r)
	})}})
	equal(t, "outcome", client.outcome(hourly(1)), "failed_open")
}

func TestACallOnAReusedConnectionIsNotRepeated(t *testing.T) {
	var received atomic.Int64
	node := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost && received.Add(1) == 2 {
			panic(http.ErrAbortHandler)
		}
		io.WriteString(w, admitted)
	})
	client := connect(t, node, node)
	equal(t, "outcomes", []string{client.outcome(hourly(1)), client.outcome(hourly(1))}, []string{"allowed", "overloaded"})
	equal(t, "checks received", received.Load(), 2)
}

func TestAClosedIdleConnectionIsReplaced(t *testing.T) {
	node := httptest.NewServer(respondWith(admitted))
	defer node.Close()
	client := connect(t, node.URL)
	for range 2 {
		equal(t, "outcome", client.outcome(hourly(1)), "allowed")
		node.CloseClientConnections()
		waitFor(t, "the connection to end", func() bool { return !isRunning("net/http.(*persistConn)") })
	}
}

func TestABurstIsQueued(t *testing.T) {
	forbidLeaks(t)
	var received atomic.Int64
	held, release := context.WithCancel(ctx)
	defer release()
	client := connect(t, serve(t, func(w http.ResponseWriter, _ *http.Request) {
		received.Add(1)
		<-held.Done()
		io.WriteString(w, admitted)
	}))
	outcomes := make(chan string, 150)
	for range cap(outcomes) {
		go func() { outcomes <- client.outcome(hourly(1)) }()
	}
	waitFor(t, "the active calls", func() bool { return received.Load() >= 64 })
	hurried, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancel()
	_, err := client.Check(hurried, hourly(1))
	wantError(t, err, context.DeadlineExceeded)
	equal(t, "active calls", received.Load(), 64)
	release()
	for range cap(outcomes) {
		equal(t, "outcome", <-outcomes, "allowed")
	}
}

func TestAFullAdjustmentQueueLeavesTheNodeUp(t *testing.T) {
	client := connect(t, serve(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(503) }))
	wantError(t, client.Refund(ctx, &tollgate.Decision{ID: "a"}), tollgate.ErrUnavailable)
	equal(t, "outages", client.logged("node is down"), 0)
}

func TestAdjustingANilDecisionIsAnError(t *testing.T) {
	client := connect(t, deadURL(t))
	skipped, _ := tollgate.FromContext(ctx)
	wantRequestError(t, client.Report(ctx, skipped, true), 0, "report needs a decision")
	wantRequestError(t, client.Refund(ctx, skipped), 0, "refund needs a decision")
	wantRequestError(t, client.Settle(ctx, skipped, tollgate.Usage{}), 0, "settle needs a decision")
}

func TestEveryUnavailableCallIsLogged(t *testing.T) {
	t.Parallel()
	client := connect(t, deadURL(t))
	for range 3 {
		equal(t, "outcome", client.outcome(hourly(1)), "failed_open")
	}
	waitFor(t, "the warnings", func() bool { return client.logged("calls=1")+2*client.logged("calls=2") == 3 })
	equal(t, "outages", client.logged("node is down"), 1)
}

func TestOtherServersAreAnOutageWithALoggedCause(t *testing.T) {
	for _, c := range []struct {
		server http.HandlerFunc
		text   string
	}{
		{respondWith(admitted + strings.Repeat(" ", 1<<20)), "larger than 1 MiB"},
		{respondWith("<title>Sign in</title>"), `its page says \"Sign in\"`},
		{respondWith(`{"allowed":true}`), "status 200: the response is not from a Tollgate node"},
		{http.RedirectHandler("/", 307).ServeHTTP, "status 307: the response is not from a Tollgate node"},
	} {
		client := connect(t, serve(t, c.server))
		equal(t, "outcome", client.outcome(hourly(1)), "failed_open")
		equal(t, c.text, []int{client.logged(c.text), client.logged("level=ERROR")}, []int{2, 2})
	}
}

func TestTimeInTheQueueDoesNotFailOpen(t *testing.T) {
	refusing := serve(t, respondWith(`{"allowed":false,"limits":[]}`))
	client := configure(t, tollgate.Config{Nodes: []string{serve(t, hang), refusing}, Timeout: 2 * brief})
	outcomes, counts := make(chan string, 150), map[string]int{}
	for range cap(outcomes) {
		go func() { outcomes <- client.outcome(hourly(0)) }()
	}
	for range cap(outcomes) {
		counts[<-outcomes]++
	}
	if counts["refused"] < cap(outcomes)-64 {
		t.Errorf("outcomes = %v, want a refusal of every queued call", counts)
	}
}
