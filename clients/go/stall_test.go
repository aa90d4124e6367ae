//go:build unix

package tollgate_test

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"tollgate"
)

const requestTimeout = 2 * brief

// outlastTimeout returns once every timeout that has started has ended.
func outlastTimeout() { <-time.After(requestTimeout) }

// isPastDeadline reports whether the write timeout of a connection has struck. On a busy host, that may be after outlastTimeout.
func isPastDeadline(connection net.Conn) bool {
	_, err := connection.Write(nil)
	return err != nil
}

func TestASlowUploadEarnsNoRefund(t *testing.T) {
	t.Parallel()
	read := func(r *http.Request) { io.Copy(io.Discard, r.Body) }
	for name, c := range map[string]struct {
		timeout      string // "write", "read", "outside" or "inside"
		receive      func(*http.Request)
		isInOptions  bool // Attributes receives the body
		isPrompt     bool // the handler is slow instead
		status, used int
	}{
		"the server's WriteTimeout":              {timeout: "write", receive: read, status: 200, used: 1},
		"a body that is only closed":             {timeout: "write", receive: func(r *http.Request) { r.Body.Close() }, status: 200, used: 1},
		"a body that Attributes reads":           {timeout: "write", receive: read, isInOptions: true, status: 200, used: 1},
		"a timeout outside the limiter":          {timeout: "outside", receive: read, status: 200, used: 1},
		"a timeout inside the limiter":           {timeout: "inside", receive: read, status: 200, used: 1},
		"the ReadTimeout of HTTP 2":              {timeout: "read", receive: read, status: 500, used: 1},
		"a failure that is no timeout":           {receive: read, status: 500, used: 0},
		"a slow handler after a prompt upload":   {timeout: "write", receive: read, isPrompt: true, status: 200, used: 0},
		"an inner timeout after a prompt upload": {timeout: "inside", receive: read, isPrompt: true, status: 200, used: 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, user := connect(t, shared.urls()...), unique()
			isReading, hasEnded := make(chan bool, 1), make(chan bool, 1)
			receive := func(r *http.Request) {
				isReading <- true
				c.receive(r)
			}
			var app http.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if !c.isInOptions {
					receive(r)
				}
				if c.isPrompt {
					outlastTimeout()
					outlastTimeout()
				}
				w.WriteHeader(c.status)
			})
			if c.timeout == "inside" {
				app = http.TimeoutHandler(app, requestTimeout, "")
			}
			limited := tollgate.Middleware(tollgate.Options{Client: client.Client, Policy: "paid", Attributes: func(r *http.Request) tollgate.Attributes {
				if c.isInOptions {
					receive(r)
				}
				return tollgate.Attributes{"user": user}
			}})(app)
			contexts, connections := make(chan context.Context, 1), make(chan net.Conn, 1)
			app = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				contexts <- r.Context()
				limited.ServeHTTP(w, r)
				hasEnded <- true
			})
			if c.timeout == "outside" {
				app = http.TimeoutHandler(app, requestTimeout, "")
			}
			server := httptest.NewUnstartedServer(app)
			server.Config.ConnContext = func(parent context.Context, connection net.Conn) context.Context {
				connections <- connection.(*tls.Conn).NetConn()
				return parent
			}
			switch c.timeout {
			case "write":
				server.Config.WriteTimeout = requestTimeout
			case "read":
				server.Config.ReadTimeout, server.EnableHTTP2 = requestTimeout, true
			}
			server.StartTLS()
			defer server.Close()

			rest, sender := io.Pipe()
			defer sender.Close()
			var body io.Reader = io.MultiReader(strings.NewReader("a"), rest)
			if c.isPrompt {
				body = strings.NewReader("ab")
			}
			uploading, stop := context.WithCancel(ctx)
			defer stop()
			go server.Client().Do(must(http.NewRequestWithContext(uploading, "POST", server.URL, body)))
			waitFor(t, "the first read", func() bool { return len(isReading) == 1 })
			outlastTimeout()
			// On a busy host, the server's timer may fire after the test's.
			switch c.timeout {
			case "write":
				connection := <-connections
				waitFor(t, "the deadline", func() bool { return isPastDeadline(connection) })
			case "outside":
				<-(<-contexts).Done()
			case "read", "inside":
				// The response is chosen while the handler still reads.
				waitFor(t, "the timeout", func() bool { return len(hasEnded) == 1 || client.logged("no refund") > 0 })
			}
			sender.Close()
			waitFor(t, "the request to end", func() bool { return len(hasEnded) == 1 })
			equal(t, "used", paidUnits("quota", user), c.used)
			equal(t, "warnings", client.logged("slow upload"), c.used)
		})
	}
}

func TestAWaitForATurnEarnsNoRefund(t *testing.T) {
	t.Parallel()
	connections := make(chan net.Conn, 1)
	node, adjustments := serveQueue(t, func(w http.ResponseWriter, _ *http.Request) {
		connection := <-connections
		eventually(func() bool { return isPastDeadline(connection) })
		w.Header().Set("Tollgate-Report", "refund quota 5xx")
		io.WriteString(w, admitted)
	})
	client := connect(t, node)
	server := httptest.NewUnstartedServer(tollgate.Middleware(tollgate.Options{Client: client.Client})(hello))
	server.Config.WriteTimeout = requestTimeout
	server.Config.ConnContext = func(parent context.Context, connection net.Conn) context.Context {
		connections <- connection
		return parent
	}
	server.Start()
	defer server.Close()
	if response, err := server.Client().Get(server.URL + "/busy"); err == nil {
		t.Fatalf("the end user got %s", response.Status)
	}
	equal(t, "refunds", len(adjustments), 0)
	equal(t, "warnings", client.logged("no refund"), 1)
}
