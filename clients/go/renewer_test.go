//go:build unix

package tollgate_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	"tollgate"
)

// holders has each way to take a permit. The returned function ends its holder.
var holders = map[string]func(*testing.T, *testClient) (end func()){
	"middleware": func(_ *testing.T, c *testClient) func() {
		return inBackground(func(work func()) {
			handler := http.HandlerFunc(func(http.ResponseWriter, *http.Request) { work() })
			get(ctx, tollgate.Middleware(tollgate.Options{Client: c.Client})(handler), "/")
		})
	},
	"block": func(_ *testing.T, c *testClient) func() {
		return inBackground(func(work func()) {
			check(c.Permit(ctx, tollgate.Request{}, func(*tollgate.Decision) error { work(); return nil }))
		})
	},
	"open permit": func(_ *testing.T, c *testClient) func() {
		permit := must(c.OpenPermit(ctx, tollgate.Request{}))
		return func() { check(permit.Close()) }
	},
	"context": func(_ *testing.T, c *testClient) func() {
		ctx, cancel := context.WithCancel(ctx)
		must(c.OpenPermit(ctx, tollgate.Request{}))
		return cancel
	},
	"hijacked connection": func(t *testing.T, c *testClient) func() {
		conns := make(chan net.Conn)
		app := serve(t, tollgate.Middleware(tollgate.Options{Client: c.Client})(hijackInto(conns)).ServeHTTP)
		begin(t, app, "GET /", "")
		conn := <-conns
		return func() { check(conn.Close()) }
	},
}

// inBackground returns once holder has started its work, which lasts until end is called.
func inBackground(holder func(work func())) (end func()) {
	steps := make(chan struct{})
	go holder(func() {
		steps <- struct{}{}
		<-steps
	})
	<-steps
	return func() { close(steps) }
}

func hijackInto(conns chan<- net.Conn) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := http.NewResponseController(w).Hijack()
		check(err)
		conns <- conn
	}
}

func TestSharedLeases(t *testing.T) {
	t.Parallel()
	for name, hold := range holders {
		var leases []struct {
			Name, Verdict string
			URLs          []string
		}
		lines := startMocks(t)
		check(lines.Decode(new(any)))
		check(lines.Decode(&leases))
		for _, c := range leases {
			t.Run(name+"/"+c.Name, func(t *testing.T) {
				t.Parallel()
				client := connect(t, c.URLs...)
				wantHeld := func(count string) {
					runtime.GC()
					equal(t, "verdict for "+count, send(c.Verdict, rawRequest{Target: "/" + count}).text, "ok")
				}
				endFirst, endSecond := hold(t, client), hold(t, client)
				wantHeld("2")
				endFirst()
				wantHeld("1")
				endSecond()
				wantHeld("0")
				equal(t, "warnings", client.logged("level="), 0)
			})
		}
	}
}

// A leasingNode grants the permits p1, p2 and so on, and records their renewals.
type leasingNode struct {
	url string

	mu       sync.Mutex
	granted  int
	renewals [][]string
	peers    map[string]bool // the connections that have carried renewals
}

func startLeasingNode(t *testing.T) *leasingNode {
	n := &leasingNode{peers: map[string]bool{}}
	n.url = serve(t, func(w http.ResponseWriter, r *http.Request) {
		var body struct {
			PermitIDs []string `json:"permit_ids"`
		}
		json.NewDecoder(r.Body).Decode(&body)
		n.mu.Lock()
		defer n.mu.Unlock()
		switch r.URL.Path {
		case "/v1/renew":
			slices.Sort(body.PermitIDs)
			n.renewals, n.peers[r.RemoteAddr] = append(n.renewals, body.PermitIDs), true
			fmt.Fprintf(w, `{"renewed":%d}`, len(body.PermitIDs))
		case "/v1/acquire", "/v1/check-request":
			n.granted++
			fmt.Fprintf(w, `{"allowed":true,"limits":[],"permit_id":"p%d","renew_ms":20}`, n.granted)
		default:
			io.WriteString(w, `{"limits":[]}`)
		}
	})
	return n
}

// awaitRenewals waits until new calls, which it joins with commas, have renewed the given permits.
func (n *leasingNode) awaitRenewals(t *testing.T, describe func([]string) string, want string) {
	t.Helper()
	n.mu.Lock()
	n.renewals = nil
	n.mu.Unlock()
	waitFor(t, "renewals of "+want, func() bool {
		runtime.GC()
		n.mu.Lock()
		defer n.mu.Unlock()
		calls := ","
		for _, permits := range n.renewals {
			calls += describe(permits) + ","
		}
		return strings.Contains(calls, ","+want+",")
	})
}

func byName(permits []string) string  { return strings.Join(permits, " ") }
func byCount(permits []string) string { return fmt.Sprint(len(permits)) }

func TestRenewalEndsWithAHolderThatNeverReleases(t *testing.T) {
	forbidLeaks(t)
	node := startLeasingNode(t)
	client := connect(t, node.url)
	defer holders["middleware"](t, client)()
	ends := []func(){holders["open permit"](t, client), holders["hijacked connection"](t, client)}
	defer holders["open permit"](t, client)()
	node.awaitRenewals(t, byName, "p1 p2 p3 p4")
	clear(ends)
	node.awaitRenewals(t, byName, "p1 p4")
	client.Close()
	node.awaitRenewals(t, byName, "p1,p1")
}

func TestRenewalsComeInThousandsOnPooledConnectionsDespiteAFlood(t *testing.T) {
	node := startLeasingNode(t)
	client := connect(t, node.url)
	for range 1001 {
		defer runtime.KeepAlive(must(client.OpenPermit(ctx, tollgate.Request{})))
	}
	for range 64 {
		client.TakeSlot()
	}
	node.awaitRenewals(t, byCount, "1000,1")
	connections := func() int {
		node.mu.Lock()
		defer node.mu.Unlock()
		return len(node.peers)
	}
	// The pool takes turns with all that the calls above have dialled, and their number varies.
	waitFor(t, "ten renewals without a new connection", func() bool {
		before := connections()
		node.awaitRenewals(t, byCount, "1000,1,1000,1,1000,1,1000,1,1000,1")
		return connections() == before
	})
}

func TestTheRenewalTimerStopsAndStartsAgain(t *testing.T) {
	node := startLeasingNode(t)
	client := connect(t, node.url)
	for _, permit := range []string{"p1", "p2"} {
		end := holders["block"](t, client)
		node.awaitRenewals(t, byName, permit)
		end()
		waitFor(t, "the timer to stop", func() bool { return !client.IsRenewing() })
	}
}
