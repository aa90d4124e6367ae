//go:build unix

package tollgate_test

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"testing"
	"time"

	"tollgate"
)

// guard limits the logins of a new user. The function names that user's state as the shared cases do.
func guard(client *testClient, policy string, login http.HandlerFunc) (http.Handler, func() string) {
	key := tollgate.Attributes{"user": unique(), "header.x-case": unique()}
	limit := tollgate.Middleware(tollgate.Options{
		Client: client.Client, Policy: policy, FailureStatuses: []int{401, 403},
		Attributes: func(*http.Request) tollgate.Attributes { return key },
	})
	return limit(login), func() string {
		return cmp.Or(must(client.Check(ctx, tollgate.Request{Policy: policy, Attributes: key, Peek: true})).Reason, "allowed")
	}
}

func statusFromPath(w http.ResponseWriter, r *http.Request) {
	w.WriteHeader(must(strconv.Atoi(r.URL.Path[1:])))
}

func TestSharedLogins(t *testing.T) {
	client := connect(t, shared.urls()...)
	for _, c := range cases.Logins {
		app, state := guard(client, "guesses", statusFromPath)
		for _, status := range c.Statuses {
			equal(t, c.Name, get(ctx, app, fmt.Sprint("/", status)).StatusCode, status)
		}
		equal(t, c.Name, state(), c.Then)
	}
}

func TestEachWayToRespondIsReported(t *testing.T) {
	client := connect(t, shared.urls()...)
	for name, c := range map[string]struct {
		then    string
		respond func(w http.ResponseWriter, disconnect func())
	}{
		"nothing":                {"allowed", func(http.ResponseWriter, func()) {}},
		"a body":                 {"allowed", func(w http.ResponseWriter, leave func()) { io.WriteString(w, "a"); leave() }},
		"a flush":                {"allowed", func(w http.ResponseWriter, leave func()) { w.(http.Flusher).Flush(); leave() }},
		"early hints":            {"banned", func(w http.ResponseWriter, _ func()) { w.WriteHeader(103); w.WriteHeader(401) }},
		"a failure for nobody":   {"banned", func(w http.ResponseWriter, leave func()) { leave(); w.WriteHeader(401) }},
		"no response for nobody": {"limit_exceeded", func(_ http.ResponseWriter, leave func()) { leave() }},
		"a hijack": {"limit_exceeded", func(w http.ResponseWriter, _ func()) {
			check(http.NewResponseController(w).SetWriteDeadline(time.Time{}))
			conn, _, err := w.(http.Hijacker).Hijack()
			check(err)
			io.WriteString(conn, "HTTP/1.1 401 Unauthorized\r\n\r\n")
			conn.Close()
		}},
	} {
		cancels, done := make(chan func(), 1), make(chan bool, 1)
		app, state := guard(client, "guesses", func(w http.ResponseWriter, _ *http.Request) { c.respond(w, <-cancels) })
		url := serve(t, func(w http.ResponseWriter, r *http.Request) {
			ctx, cancel := context.WithCancel(r.Context())
			cancels <- cancel
			app.ServeHTTP(w, r.WithContext(ctx))
			done <- true
		})
		for range 2 {
			send(url, rawRequest{})
			<-done
		}
		equal(t, name, state(), c.then)
	}
}

func TestARejectedReportIsLoggedOnce(t *testing.T) {
	client := connect(t, shared.urls()...)
	app, _ := guard(client, "thousand", statusFromPath)
	for _, status := range []int{401, 200} {
		equal(t, "status", get(ctx, app, fmt.Sprint("/", status)).StatusCode, status)
	}
	equal(t, "warnings", client.logged("a report for FailureStatuses was rejected"), 1)
}
