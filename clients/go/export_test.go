package tollgate

import (
	"sync"
	"time"
)

const Version = version

// Queued returns the number of calls that wait for a slot.
func (c *Client) Queued() int64 { return c.transport.queued.Load() }

// RemoveOvertime spares a test 8 seconds.
func (c *Client) RemoveOvertime() { c.transport.overtime = 0 }

// ExtendOvertime keeps a slow machine from expiring the calls of a long queue.
func (c *Client) ExtendOvertime() { c.transport.overtime *= 10 }

// TakeSlot stands for a call in flight.
func (c *Client) TakeSlot() { c.transport.active <- struct{}{} }

// ForgetOffWarning stands for a new process.
func ForgetOffWarning() { warnOfOff = sync.Once{} }

// IsRenewing reports whether the timer for renewals runs.
func (c *Client) IsRenewing() bool {
	c.renewer.mu.Lock()
	defer c.renewer.mu.Unlock()
	return c.renewer.openedAt != nil
}

// SetQueueTime spares a test five minutes.
func (c *Client) SetQueueTime(limit time.Duration) { c.adjuster.queue.maxTime = limit }

// Waiting returns the number of requests that middleware holds for their turn.
func (c *Client) Waiting() int64 { return c.waiting.Load() }
