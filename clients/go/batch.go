package tollgate

import (
	"context"
	"errors"
	"net/http"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	maxBatch       = 32      // the most checks that a node takes in one batch
	maxMemberBytes = 4 << 10 // a larger body needs room in the node's request budget
	busyWithin     = 250 * time.Microsecond
	batchType      = "application/http"
	readingHeader  = "Tollgate-Reading"
	reportHeader   = "Tollgate-Report"
)

// A batch is the first attempt of concurrent checks. Its body holds their HTTP requests, and its response's body their
// responses. Each check keeps its own slot, and is repeated by itself.
type batch struct {
	call    call
	body    []byte
	size    int
	waiting atomic.Int32 // the callers that have not left
	ctx     context.Context
	cancel  context.CancelFunc // withdraws the batch

	done      chan struct{} // closed when the fields below are set
	responses []*response   // nil, without an error, if the node has decided nothing
	whole     *response
	isSent    bool
	err       error
}

func (c *call) mayShare(body []byte) bool {
	return strings.HasPrefix(c.path, "/v1/check") && !c.waits && !c.isRepeat && len(body) <= maxMemberBytes
}

// tryTogether is try, in a batch if other goroutines are about to check too.
func (t *transport) tryTogether(ctx context.Context, call *call, node *node, body []byte) (*response, bool, error) {
	// On one CPU, a node can respond before any other goroutine has run, so a recent response is a sign of load too.
	isBusy := len(t.active) > 1 || node.health.heardAt.after(clock()-busyWithin)
	// A node that withdraws checks also takes batches.
	if !isBusy || t.hasNoBatches.Load() || !call.mayShare(body) || !node.health.withdraws.Load() {
		return t.try(ctx, call, node, body)
	}
	b, index := node.join(call, body)
	if index == 0 {
		// The goroutines that are ready to run get to join.
		runtime.Gosched()
		if node.seal(b) == 1 {
			b.cancel()
			return t.try(ctx, call, node, body)
		}
		go t.sendBatch(b, node)
	}
	select {
	case <-b.done:
	case <-ctx.Done():
		go t.leave(b, index)
		return nil, true, ctx.Err()
	}
	switch {
	case b.err != nil:
		return nil, b.isSent, b.err
	case b.whole.isGatewayError():
		return b.whole, true, nil
	case b.responses == nil:
		return t.try(ctx, call, node, body)
	}
	return b.responses[index], true, nil
}

// leave withdraws a batch that has lost its last caller. An earlier one is withdrawn by its ID, because closing the
// connection would also withdraw the other checks, which may have been answered by then.
func (t *transport) leave(b *batch, index int) {
	if b.waiting.Add(-1) == 0 {
		b.cancel()
	}
	if <-b.done; b.responses == nil || b.responses[index].status != http.StatusOK {
		return
	}
	err := t.withdraw(b.responses[index].ID)
	if err != nil {
		t.log.unrefunded.add(err)
	}
	if errors.As(err, new(*RequestError)) && t.hasNoBatches.CompareAndSwap(false, true) {
		t.log.get().Warn("tollgate: cannot refund the cancelled checks of a batch, so no more batches are sent", "error", err)
	}
}

func (t *transport) sendBatch(b *batch, node *node) {
	defer close(b.done)
	defer b.cancel()
	// Any other response is about the whole batch, such as its size, so each check then gets its own.
	if b.whole, b.isSent, b.err = t.try(b.ctx, &b.call, node, b.body); b.err == nil && b.whole.isBatch() {
		b.responses = splitResponses(b.whole, b.size)
	}
}

// join adds a check to the batch that is gathering, and returns its position.
func (n *node) join(check *call, body []byte) (*batch, int) {
	n.gatheringMu.Lock()
	defer n.gatheringMu.Unlock()
	b := n.gathering
	if b == nil || b.size == maxBatch {
		b = &batch{call: call{path: "/v1/checks", kind: batchCall, expiresAt: check.expiresAt}, done: make(chan struct{})}
		b.ctx, b.cancel = context.WithCancel(context.Background())
		b.body = make([]byte, 0, n.lastBatchBytes)
		n.gathering = b
	}
	b.call.expiresAt = min(b.call.expiresAt, check.expiresAt)
	b.body = check.appendRest(append(append(append(b.body, "POST "...), check.path...), " HTTP/1.1\r\n"...), body)
	b.waiting.Add(1)
	b.size++
	return b, b.size - 1
}

// seal ends a batch's gathering, and returns its size.
func (n *node) seal(b *batch) int {
	n.gatheringMu.Lock()
	defer n.gatheringMu.Unlock()
	if n.gathering == b {
		n.gathering = nil
	}
	n.lastBatchBytes = len(b.body)
	return b.size
}

// splitResponses returns count responses. One that is missing has no body, so its check goes to the next node.
func splitResponses(whole *response, count int) []*response {
	responses, parts, rest := make([]*response, count), make([]response, count), whole.text
	for i := range parts {
		if parts[i].node = whole.node; !parts[i].scanPart(&rest) {
			parts[i], rest = response{node: whole.node, status: whole.status}, ""
		}
		responses[i] = &parts[i]
	}
	return responses
}

// scanPart takes one response from a batch's body. Only a node writes those, so each has a length and plain lines.
func (r *response) scanPart(batch *string) bool {
	head, rest, _ := strings.Cut(*batch, "\r\n\r\n")
	line, head, _ := strings.Cut(head, "\r\n")
	if len(line) < len("HTTP/1.1 200") || !strings.HasPrefix(line, "HTTP/1.1 ") {
		return false
	}
	r.status, _ = strconv.Atoi(line[9:12])
	values := make([]string, 0, strings.Count(head, "\n")+1)
	r.header = make(http.Header, cap(values))
	length := -1
	for head != "" {
		line, head, _ = strings.Cut(head, "\r\n")
		name, value, _ := strings.Cut(line, ":")
		switch name, value = canonicalName(name), strings.TrimSpace(value); {
		case name == "Content-Length":
			length, _ = strconv.Atoi(value)
		case r.header[name] != nil:
			r.header[name] = append(r.header[name], value)
		default:
			values = append(values, value)
			r.header[name] = slices.Clip(values[len(values)-1:])
		}
	}
	if length < 0 || length > len(rest) {
		return false
	}
	r.text, *batch = rest[:length], rest[length:]
	r.responseBody = parseBody(r.text)
	return true
}

// canonicalName allocates nothing for the headers of every admission.
func canonicalName(name string) string {
	switch name {
	case "ratelimit":
		return "Ratelimit"
	case "ratelimit-policy":
		return "Ratelimit-Policy"
	case "x-ratelimit-limit":
		return "X-Ratelimit-Limit"
	case "x-ratelimit-remaining":
		return "X-Ratelimit-Remaining"
	case "x-ratelimit-reset":
		return "X-Ratelimit-Reset"
	case "tollgate-report":
		return reportHeader
	}
	return http.CanonicalHeaderKey(name)
}
