package tollgate

import (
	"context"
	"time"
)

const (
	waitHeader         = "Tollgate-Wait"
	maxWaitingRequests = 1000 // each needs a connection
)

// A mustWaitError asks for a repeat that the node may hold for this long. Nothing was charged.
type mustWaitError struct{ maxWait time.Duration }

func (mustWaitError) Error() string { return "the request must wait for its turn" }

// awaitTurn repeats a check on a connection of its own, where the node holds it for up to maxWait. If too many
// requests wait already, the node decides it at once.
func (c *Client) awaitTurn(ctx context.Context, check call, maxWait time.Duration) (*Decision, error) {
	defer c.waiting.Add(-1)
	if c.waiting.Add(1) > maxWaitingRequests || maxWait <= 0 {
		check.supports = supportsLease
		return c.decide(ctx, check)
	}
	check.maxWait, check.undo = maxWait, nil
	return c.decide(ctx, check)
}
