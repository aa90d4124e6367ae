//go:build unix

package tollgate_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"tollgate"
)

// A batchRelay passes calls on to a real node, and counts the batches.
type batchRelay struct {
	*testClient
	batches atomic.Int64
}

// newBatchRelay returns a client that knows whether its node takes batches. If onBatch returns true, it has responded.
func newBatchRelay(t *testing.T, withdraws bool, onBatch func(http.ResponseWriter, *http.Request) bool) *batchRelay {
	// With one thread, goroutines that start together are ready at the same time.
	threads := runtime.GOMAXPROCS(1)
	t.Cleanup(func() { runtime.GOMAXPROCS(threads) })
	relay, proxy := &batchRelay{}, httputil.NewSingleHostReverseProxy(must(url.Parse(shared.urls()[0])))
	relay.testClient = connect(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Content-Type") == "application/http" {
			if relay.batches.Add(1); onBatch != nil && onBatch(w, r) {
				return
			}
		}
		if withdraws {
			w.Header().Set("Tollgate-Withdraw", "on-close")
		}
		proxy.ServeHTTP(w, r)
	}))
	must(relay.Check(ctx, hourly(1)))
	return relay
}

// together runs count calls at once, and counts their results.
func together(count int, call func(index int) string) map[string]int {
	var group sync.WaitGroup
	results, counts := make([]string, count), map[string]int{}
	for i := range results {
		group.Add(1)
		go func() {
			defer group.Done()
			results[i] = call(i)
		}()
	}
	group.Wait()
	for _, result := range results {
		counts[result]++
	}
	return counts
}

func TestConcurrentChecksShareACallAndAnInvalidOneFailsAlone(t *testing.T) {
	relay, request := newBatchRelay(t, true, nil), hourly(50)
	equal(t, "batches for a lone check", relay.batches.Load(), 0)
	outcomes := together(60, func(index int) string {
		if index%20 == 10 {
			return relay.outcome(tollgate.Request{Policy: "nonexistent"})
		}
		return relay.outcome(request)
	})
	equal(t, "outcomes", outcomes, map[string]int{"allowed": 50, "refused": 7, "error": 3})
	equal(t, "has batches", relay.batches.Load() > 0, true)
}

func TestMiddlewareGetsItsStatusesAndHeadersFromABatch(t *testing.T) {
	relay := newBatchRelay(t, true, nil)
	handler := tollgate.Middleware(tollgate.Options{Client: relay.Client, Limit: hourly(2).Limit})(hello)
	responses := together(30, func(int) string {
		recorder := httptest.NewRecorder()
		handler.ServeHTTP(recorder, httptest.NewRequest("GET", "/", nil))
		return recorder.Result().Status[:4] + recorder.Header().Get("X-Ratelimit-Remaining")
	})
	equal(t, "responses", responses, map[string]int{"200 1": 1, "200 0": 1, "429 0": 28})
	equal(t, "has batches", relay.batches.Load() > 0, true)
}

func TestAnOlderNodeGetsSingleCalls(t *testing.T) {
	relay, request := newBatchRelay(t, false, nil), hourly(50)
	equal(t, "outcomes", together(30, func(int) string { return relay.outcome(request) }), map[string]int{"allowed": 30})
	equal(t, "batches", relay.batches.Load(), 0)
}

func TestTheChecksOfAFailedBatchCountOnce(t *testing.T) {
	for _, status := range []int{0, http.StatusUnsupportedMediaType, http.StatusBadGateway, http.StatusServiceUnavailable} {
		relay := newBatchRelay(t, true, func(w http.ResponseWriter, _ *http.Request) bool {
			if status == 0 {
				panic(http.ErrAbortHandler)
			}
			w.WriteHeader(status)
			io.WriteString(w, `{"detail":"no"}`)
			return true
		})
		request := hourly(50)
		equal(t, "outcomes", together(30, func(int) string { return relay.outcome(request) }), map[string]int{"allowed": 30})
		equal(t, "has batches", relay.batches.Load() > 0, true)
		equal(t, "used", relay.peek(request).Used, 30)
	}
}

func TestACheckWhoseCallerLeavesItsBatchIsNotCharged(t *testing.T) {
	for _, staying := range []int{0, 2} {
		leaving, leave := context.WithCancel(ctx)
		defer leave()
		var left atomic.Int64
		var isWithdrawn atomic.Bool
		relay := newBatchRelay(t, true, func(w http.ResponseWriter, r *http.Request) bool {
			leave()
			if staying > 0 {
				return !eventually(func() bool { return left.Load() > 0 })
			}
			hang(w, r)
			isWithdrawn.Store(true)
			return true
		})
		// Otherwise the first check would go alone.
		relay.TakeSlot()
		request := hourly(50)
		outcomes := together(8, func(index int) string {
			if index >= 8-staying {
				return relay.outcome(request)
			}
			defer left.Add(1)
			if _, err := relay.Check(leaving, request); err != nil {
				return "left"
			}
			return "allowed"
		})
		equal(t, "some have left", outcomes["left"] > 0, true)
		waitFor(t, "the withdrawal or the refunds", func() bool {
			return (staying > 0 || isWithdrawn.Load()) && relay.peek(request).Used == int64(outcomes["allowed"])
		})
	}
}
