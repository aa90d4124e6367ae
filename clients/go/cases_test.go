//go:build unix

package tollgate_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tollgate"
)

// A caseTable holds the cases that all clients share. The file explains its fields.
type caseTable struct {
	Policies []string
	Requests []struct {
		Name, Policy, Error string
		TrustedProxies      []string `json:"trusted_proxies"`
		First, Second       rawRequest
		Status              int
	}
	Mocks    map[string]mock
	Failures []struct {
		Name                string
		Nodes, Outcomes     []string
		FailClosed          bool `json:"fail_closed"`
		Received, Unchecked []int64
	}
	RetryAfter []struct {
		Headers map[string]string
		MS      time.Duration
		Capped  bool
	} `json:"retry_after"`
}

var cases = func() (table caseTable) {
	check(json.Unmarshal(must(os.ReadFile("../cases.json")), &table))
	return table
}()

func TestSharedRequests(t *testing.T) {
	forbidLeaks(t)
	client := connect(t, shared.urls()...)
	for _, c := range cases.Requests {
		t.Run(c.Name, func(t *testing.T) {
			options := tollgate.Options{Client: client.Client, Policy: c.Policy, Attributes: userOf}
			for _, network := range c.TrustedProxies {
				if !strings.Contains(network, "/") {
					network += "/32"
				}
				options.TrustedProxies = append(options.TrustedProxies, netip.MustParsePrefix(network))
			}
			app, run := serveLimited(t, options), unique()
			equal(t, "first status", send(app, c.First.with("X-Case", run)).StatusCode, 200)
			second := send(app, c.Second.with("X-Case", run))
			equal(t, "second status", second.StatusCode, c.Status)
			if c.Status != 200 {
				wantRefusal(t, second, c.Status, cmp.Or(c.Error, "rate_limit_exceeded"))
			}
		})
	}
}

func TestSharedFailures(t *testing.T) {
	forbidLeaks(t)
	for _, c := range cases.Failures {
		t.Run(c.Name, func(t *testing.T) {
			t.Parallel()
			config := tollgate.Config{FailClosed: c.FailClosed}
			if slices.ContainsFunc(c.Nodes, func(name string) bool { return cases.Mocks[name].DelayMs > 0 }) ||
				slices.Contains(c.Outcomes, "failed_open") || slices.Contains(c.Nodes, "withdraws_but_loses") {
				config.Timeout = brief
			}
			received := make([]atomic.Int64, len(c.Nodes))
			unchecked := make([]atomic.Int64, len(c.Nodes))
			for i, name := range c.Nodes {
				config.Nodes = append(config.Nodes, cases.Mocks[name].start(t, &received[i], &unchecked[i]))
			}
			client := configure(t, config)
			for _, want := range c.Outcomes {
				equal(t, "outcome", client.outcome(hourly(1)), want)
			}
			for i, want := range c.Unchecked {
				equal(t, "unchecked requests reported to "+c.Nodes[i], unchecked[i].Load(), want)
			}
			for i, want := range c.Received {
				equal(t, "checks received by "+c.Nodes[i], received[i].Load(), want)
			}
		})
	}
}

type mock struct {
	Listen  *bool
	Send    string
	Close   bool
	Ready   int
	Backlog *int
	DelayMs int `json:"delay_ms"`
}

func (m mock) start(t *testing.T, received, unchecked *atomic.Int64) string {
	if m.Listen != nil && !*m.Listen {
		return deadURL(t)
	}
	return serve(t, func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		conn, buffer, err := http.NewResponseController(w).Hijack()
		check(err)
		defer conn.Close()
		for {
			if r.Method == http.MethodPost {
				if r.URL.Path == "/v1/check" {
					received.Add(1)
				}
				unchecked.Add(must(strconv.ParseInt(cmp.Or(r.Header.Get("Tollgate-Unchecked"), "0"), 10, 64)))
				time.Sleep(time.Duration(m.DelayMs) * time.Millisecond)
				io.WriteString(conn, m.Send)
				if m.Close {
					return
				}
			} else if m.Ready != 0 {
				more := ""
				if m.Backlog != nil {
					more = fmt.Sprintf("tollgate-withdraw: on-close\r\ntollgate-backlog: %d\r\n", *m.Backlog)
				}
				fmt.Fprintf(conn, "HTTP/1.1 %d Status\r\n%scontent-length: 0\r\n\r\n", m.Ready, more)
			}
			if r, err = http.ReadRequest(buffer.Reader); err != nil {
				return
			}
			io.Copy(io.Discard, r.Body)
		}
	})
}
