package tollgate

import (
	"errors"
	"fmt"
)

var (
	// ErrUnavailable means that no node responded to an adjustment, or to the check before it.
	// The adjustment may have been applied, and is safe to repeat.
	ErrUnavailable = errors.New("tollgate: no node responded")
	// ErrUnknownID means that the decision to adjust has expired, or is unknown to the node. Nothing was changed.
	ErrUnknownID = errors.New("tollgate: unknown decision")
	// ErrClosed is returned by calls that start after [Client.Close].
	ErrClosed = errors.New("tollgate: the client is closed")

	// errOverloaded means that a call got no response although its node is not known to be down.
	errOverloaded = errors.New("tollgate: overloaded")
	// errOvertaken means that a call was lost while its URL answered others, as when a balancer has sent it to a
	// stalled node.
	errOvertaken = errors.New("tollgate: overtaken")
)

// A RequestError reports a mistake in the program or its configuration, such as an unknown policy, a wrong token or
// a rejected certificate. Do not proceed after one: that would disable the limit for good.
type RequestError struct {
	Status int    // the HTTP status, or 0 if there is none
	Detail string // the explanation, for people
	Err    error  // the underlying error, if any
}

func (e *RequestError) Error() string {
	if e.Status == 0 {
		return "tollgate: " + e.Detail
	}
	return fmt.Sprintf("tollgate: status %d: %s", e.Status, e.Detail)
}

func (e *RequestError) Unwrap() error { return e.Err }

// A RateLimitedError reports that [Client.Reserve] or [Client.Permit] was refused.
type RateLimitedError struct {
	Decision *Decision
}

func (e *RateLimitedError) Error() string { return "tollgate: refused: " + e.Decision.Reason }
