package tollgate

import (
	"context"
	"maps"
	"sync"
)

// A lease ends once: when it is closed, or when its context ends.
type lease struct {
	mu      sync.Mutex
	ending  func() error
	isEnded bool
	stop    func() bool
}

func (l *lease) closeAfter(ctx context.Context) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stop = context.AfterFunc(ctx, func() { l.end(nil) })
}

// end sends instead, or else the pending ending. The lock makes a second call wait for the first.
func (l *lease) end(instead func() error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stop()
	ending := l.ending
	if instead != nil {
		ending = instead
	}
	l.ending, l.isEnded = nil, true
	if ending == nil {
		return nil
	}
	return ending()
}

// A Reservation takes running totals, and settles the latest when it ends. It is safe for concurrent use.
type Reservation struct {
	Decision *Decision

	client *Client
	ctx    context.Context // never ends
	lease  lease
}

// OpenReservation is like [Client.Reserve], but the reservation lasts until it is closed or ctx ends, as a request's
// context does when its client disconnects.
func (c *Client) OpenReservation(ctx context.Context, request Request) (*Reservation, error) {
	decision, err := c.Reserve(ctx, request)
	if err != nil {
		return nil, err
	}
	r := &Reservation{Decision: decision, client: c, ctx: context.WithoutCancel(ctx)}
	r.lease.closeAfter(ctx)
	return r, nil
}

// Update notes the cost so far, and sends nothing. It has no effect after the end.
func (r *Reservation) Update(total Usage) {
	total.Attributes = maps.Clone(total.Attributes)
	if total.Cost != nil {
		total.Cost = pointer(*total.Cost)
	}
	r.lease.mu.Lock()
	defer r.lease.mu.Unlock()
	if !r.lease.isEnded {
		r.lease.ending = func() error { return r.client.Settle(r.ctx, r.Decision, total) }
	}
}

// Refund returns the estimate, and ends the reservation. It fails as [Client.Settle] does.
func (r *Reservation) Refund() error {
	return r.lease.end(func() error { return r.client.Refund(r.ctx, r.Decision) })
}

// Close settles the latest total, if there is one. Later calls do nothing. It fails as [Client.Settle] does.
func (r *Reservation) Close() error { return r.lease.end(nil) }

// A Permit is a concurrency permit that is held until it ends.
type Permit struct {
	Decision *Decision

	lease lease
}

// OpenPermit is like [Client.Permit], but the permit is held until it is closed or ctx ends.
func (c *Client) OpenPermit(ctx context.Context, request Request) (*Permit, error) {
	decision, err := c.acquire(ctx, request)
	if err != nil {
		return nil, err
	}
	p := &Permit{Decision: decision}
	p.lease.ending = func() error { return c.release(ctx, decision.permitID) }
	p.lease.closeAfter(ctx)
	return p, nil
}

// Close releases the permit. Later calls do nothing. It fails as [Client.Settle] does.
func (p *Permit) Close() error { return p.lease.end(nil) }
