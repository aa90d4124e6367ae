package tollgate

import (
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"net/http"
	"regexp"
	"strings"
	"time"
)

// A response is what a node, or another server at its address, replied.
type response struct {
	node   string
	status int
	header http.Header
	text   string
	responseBody
}

// A responseBody has the fields of decisions, adjustments and errors.
type responseBody struct {
	ID         string        `json:"id"`
	PermitID   string        `json:"permit_id"`
	Allowed    *bool         `json:"allowed"`
	Reason     string        `json:"reason"`
	Cause      string        `json:"cause"`
	DeniedBy   []string      `json:"denied_by"`
	Limit      *int64        `json:"limit"`
	Remaining  int64         `json:"remaining"`
	RetryAfter *milliseconds `json:"retry_after_ms"`
	ResetAfter milliseconds  `json:"reset_after_ms"`
	Delay      milliseconds  `json:"delay_ms"`
	Limits     []stateBody   `json:"limits"`
	Detail     string        `json:"detail"`
	Field      string        `json:"field"`
	Page       string        `json:"page"`
	refusal
}

type stateBody struct {
	Name       string        `json:"name"`
	Algorithm  string        `json:"algorithm"`
	Allowed    bool          `json:"allowed"`
	Limit      int64         `json:"limit"`
	Used       int64         `json:"used"`
	Remaining  int64         `json:"remaining"`
	Window     milliseconds  `json:"window_ms"`
	RetryAfter *milliseconds `json:"retry_after_ms"`
	ResetAfter milliseconds  `json:"reset_after_ms"`
	DecidedBy  string        `json:"decided_by"`
	Node       string        `json:"node"`
	Degraded   bool          `json:"degraded"`
	Shadow     bool          `json:"shadow"`
	Override   string        `json:"override"`
}

// parseBody returns no fields for a text that is not a node's JSON.
func parseBody(text string) responseBody {
	if body, ok := scanAdmission(text); ok {
		return body
	}
	var body responseBody
	if json.Unmarshal([]byte(text), &body) != nil {
		return responseBody{}
	}
	return body
}

func (r *response) isDecision() bool { return r.Allowed != nil && r.Limits != nil }

// lacksPolicy reports whether a healthy node cannot decide, because it has rejected a policy file.
func (r *response) lacksPolicy() bool {
	return r.status == http.StatusServiceUnavailable && r.Field == "policy"
}

func (r *response) decision() *Decision {
	d := &Decision{
		Allowed: *r.Allowed, Reason: r.Reason, Cause: r.Cause, DeniedBy: r.DeniedBy,
		Remaining: r.Remaining, ResetAfter: r.ResetAfter.duration(), Delay: r.Delay.duration(),
		Retryable: r.RetryAfter != nil, RetryAfter: r.RetryAfter.duration(),
		Status: r.status, Header: r.header, ID: r.ID,
		permitID: r.PermitID, warning: r.header.Get("Tollgate-Warning"), refusal: r.refusal, page: r.Page,
		wanted: r.header.Get(reportHeader), fields: r.header.Get(fieldsHeader),
	}
	if r.Limit != nil {
		d.Enforced, d.Limit = true, *r.Limit
	}
	maps.DeleteFunc(d.Header, func(name string, _ []string) bool { return !isRateLimitHeader(name) })
	for _, s := range r.Limits {
		d.Degraded = d.Degraded || s.Degraded
		d.Limits = append(d.Limits, LimitState{
			Name: s.Name, Algorithm: s.Algorithm, Allowed: s.Allowed,
			Limit: s.Limit, Used: s.Used, Remaining: s.Remaining,
			Window: s.Window.duration(), ResetAfter: s.ResetAfter.duration(),
			Retryable: s.RetryAfter != nil, RetryAfter: s.RetryAfter.duration(),
			DecidedBy: s.DecidedBy, Node: s.Node, Degraded: s.Degraded, Shadow: s.Shadow, Override: s.Override,
		})
	}
	return d
}

func isRateLimitHeader(name string) bool {
	return strings.HasPrefix(strings.TrimPrefix(name, "X-"), "Ratelimit") ||
		name == "Retry-After" || name == "Tollgate-Degraded"
}

// A proxy's error page names the cause in its title, such as a missing client certificate.
var pageTitle = regexp.MustCompile(`(?i)<title>([^<]{1,100})</title>`)

func (r *response) requestError() error {
	detail := r.Detail
	if detail == "" {
		detail = r.node + " is not a Tollgate node"
		if title := pageTitle.FindStringSubmatch(r.text); title != nil {
			detail += fmt.Sprintf("; its page says %q", title[1])
		}
	}
	return &RequestError{Status: r.status, Detail: detail}
}

type milliseconds uint64

// duration is 0 for nil. It saturates, because a slow bucket can take longer to drain than a Duration can hold.
func (m *milliseconds) duration() time.Duration {
	if m == nil {
		return 0
	}
	return time.Duration(min(*m, math.MaxInt64/milliseconds(time.Millisecond))) * time.Millisecond
}

func (r *response) isUnauthorized() bool {
	return r.status == http.StatusUnauthorized || r.status == http.StatusForbidden
}
