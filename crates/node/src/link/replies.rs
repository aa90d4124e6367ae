//! Matches a peer's replies to their requests, and sends it *adjustments*: later changes to a counter, such as refunds.
//!
//! The frame id shows whether a reply is for a check, a ping or an adjustment. A reply to a check goes to its caller;
//! if the check has finished without it, its charges are rolled back. An adjustment stays queued until the peer
//! acknowledges it or it expires, and returns to the node's backlog if the peer does not own the counter.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use smallvec::SmallVec;
use tollgate_cluster::{Adjustment, Failure, QueueFull, Returned};
use tollgate_limit::{Ask, Change, Cost, Nanos, Verdict};
use tollgate_wire::{
    CodecError,
    identity::BootId,
    peer::{
        Amend, Decider, PeerAsk, Reply, Request, Verdicts, is_pending, put_request, read_reply,
        read_verdict,
    },
};
use tracing::{debug, warn};

use super::{
    ADJUSTMENT_BIT, AdjustmentRejected, Fingerprints, Link, PING_BIT, Response,
    late_replies::{Charges, LateReply, RequestId, UnusedReply},
};
use crate::{adjustment_backlog::Reservation, clock::Clock as _};

/// How much longer a node that relays another node's check waits for the reply after the request has timed out.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_millis(200);
const WARNING_INTERVAL: Nanos = Nanos::from_millis(1_000);

impl Link {
    pub(super) fn handle_reply(
        &self,
        now: Nanos,
        id: u64,
        mut body: &[u8],
    ) -> Result<(), CodecError> {
        if is_pending(body) {
            self.extend_deadline(id);
            return Ok(());
        }
        let response = match read_reply(&mut body)? {
            Reply::Verdicts(Verdicts { count, said }) => {
                Response::Verdicts(now, said, read_verdicts(count, &mut body)?)
            }
            Reply::Counter(counter) => Response::Counter(counter),
            Reply::NotOwner { .. } if is_adjustment(id) => {
                let returned = self.state.lock().unacked.take_back(id & !ADJUSTMENT_BIT);
                self.adjustments.hand_back(now, &self.peer, returned);
                return Ok(());
            }
            Reply::NotOwner { .. } => Response::Failed(Failure::NotOwner),
            // The peer was paused and never applies this sequence number, so the adjustment gets a new one.
            Reply::TooLate if is_adjustment(id) => {
                let returned = self.state.lock().unacked.renew(now, id & !ADJUSTMENT_BIT);
                self.adjustments.hand_back(now, &self.peer, returned);
                return Ok(());
            }
            Reply::TooLate => Response::Failed(Failure::TooLate),
            Reply::Done => {
                if is_adjustment(id) {
                    self.state.lock().unacked.acknowledge(id & !ADJUSTMENT_BIT);
                }
                return Ok(());
            }
            Reply::Pong {
                placement,
                policies,
            } => {
                if id & PING_BIT != 0 {
                    self.handle_pong(
                        now,
                        Nanos::new(id & !PING_BIT),
                        Fingerprints {
                            placement,
                            policies,
                        },
                    );
                }
                return Ok(());
            }
            Reply::Fault(problem) => {
                if !std::mem::replace(&mut self.state.lock().logged_unsupported, true) {
                    warn!(peer = %self.peer, problem, "peer does not understand");
                }
                // As with `TooLate`, nothing was counted and the check fails over at once.
                Response::Failed(Failure::TooLate)
            }
            Reply::NoAnswer => Response::Failed(Failure::Timeout),
        };
        self.deliver(now, id, response);
        Ok(())
    }

    /// Gives a check its extended deadline: the peer is working on it, so failing over would only add a second decider.
    fn extend_deadline(&self, number: u64) {
        let mut state = self.state.lock();
        if let Some(pending) = state.in_flight.take(number) {
            let (sent_at, deadline) = (pending.sent_at, pending.payload.extended_deadline);
            let inserted = state
                .in_flight
                .insert(number, sent_at, deadline, pending.payload);
            debug_assert!(inserted.is_ok(), "the number was in flight a moment ago");
        }
    }

    /// Passes a response to its caller, or to [`LateReplies`](super::late_replies::LateReplies) if the
    /// request has timed out.
    fn deliver(&self, now: Nanos, number: u64, response: Response) {
        let mut state = self.state.lock();
        let pending = state.in_flight.take(number);
        if pending.is_none() || response == Response::Failed(Failure::TooLate) {
            state.health.handle_unreliable(now);
        }
        match pending {
            Some(pending) => {
                state.breaker.handle_answer();
                if state.in_flight.is_empty() {
                    // Cancelling the timer is cheaper than being woken by it.
                    self.timer.notify_one();
                }
                if response == Response::Failed(Failure::Timeout) {
                    // The peer relayed the check, and the final node may still reply.
                    state.late.handle_timeout(now, number, pending.sent_at);
                }
                drop(state);
                self.counters
                    .latencies
                    .record(now.saturating_sub(pending.sent_at));
                pending.payload.respond(response);
            }
            None => {
                let Response::Verdicts(_, decider, verdicts) = response else {
                    return;
                };
                let unused = state
                    .late
                    .handle_reply(number, LateReply { decider, verdicts });
                drop(state);
                self.roll_back_unused(now, unused);
            }
        }
    }

    /// Records that a timed-out check has finished without its reply. `charges` lists the check's
    /// charges that are already accounted for. The link rolls back any other that the reply
    /// reports.
    pub(crate) fn discard_late_reply(&self, number: u64, id: RequestId, charges: Arc<Charges>) {
        let unused = self
            .state
            .lock()
            .late
            .discard_late_reply(number, id, charges);
        self.roll_back_unused(self.clock.now(), unused);
    }

    /// Waits up to [`LATE_REPLY_TIMEOUT`] for the reply to a check that has timed out.
    pub(crate) async fn await_late_reply(
        &self,
        number: u64,
    ) -> Option<(Option<Decider>, SmallVec<[Verdict; 1]>)> {
        let late = self.state.lock().late.subscribe(number)?;
        let late = tokio::time::timeout(LATE_REPLY_TIMEOUT, late)
            .await
            .ok()?
            .ok()?;
        Some((late.decider, late.verdicts))
    }

    fn roll_back_unused(&self, now: Nanos, unused: Option<UnusedReply>) {
        let Some(unused) = unused else { return };
        let LateReply { decider, verdicts } = unused.late;
        let charges = unused.charges;
        // `repeated` marks the reply to a duplicate. Only the recipient of the first reply may roll the charge back.
        if decider.as_ref().is_some_and(|decider| decider.repeated) {
            return;
        }
        let boot = match &decider {
            Some(decider) => decider.boot,
            None => self.state.lock().unacked.owner(),
        };
        if !charges.record(boot, unused.id) {
            return;
        }
        let age = now.saturating_sub(unused.sent_at);
        let is_from_peer = decider
            .as_ref()
            .is_none_or(|decider| decider.node == self.peer.as_str());
        for amendment in rollbacks(&charges.asks, age, &verdicts) {
            self.adjustments.late_rollbacks.notify(&amendment.ask);
            if is_from_peer {
                self.roll_back(
                    now,
                    age,
                    amendment,
                    decider.as_ref().map(|decider| decider.boot),
                );
            } else {
                // The peer relayed the check, so another node holds the charge.
                self.adjustments.give_back(now, age, amendment, boot);
            }
        }
    }

    /// Queues `amendment`, the rollback of a charge made at most `age` ago by `boot`, one run of the peer's process. If
    /// the peer has restarted since, the rollback becomes a refund. The link retransmits it until it is acknowledged or
    /// the charge's window has passed. If the queue is full, the charge stays as an over-count.
    pub(crate) fn roll_back(
        &self,
        now: Nanos,
        age: Nanos,
        amendment: Adjustment,
        boot: Option<BootId>,
    ) {
        let change = Returned {
            amendment,
            expires: now.saturating_add(amendment.life_left(age)),
            boot: boot.filter(|_| !amendment.outlives_owner()),
        };
        if self.adjust(now, change, None).is_err() {
            let mut state = self.state.lock();
            if now >= state.next_rollback_warning {
                state.next_rollback_warning = now.saturating_add(WARNING_INTERVAL);
                warn!(peer = %self.peer, "a charge stays: too much is outstanding");
            }
        }
    }

    /// Queues `change`, an adjustment with its expiry time, and returns its sequence number. The link retransmits it,
    /// and holds `reservation` (its capacity in the backlog), until it is acknowledged or expires.
    ///
    /// # Errors
    /// [`AdjustmentRejected`]: nothing is sent.
    pub(crate) fn adjust(
        &self,
        now: Nanos,
        change: Returned,
        reservation: Option<Reservation>,
    ) -> Result<u64, AdjustmentRejected> {
        let mut state = self.state.lock();
        let Returned {
            amendment, expires, ..
        } = change.for_owner(now, state.unacked.owner());
        if state.is_retired || expires <= now {
            return Err(AdjustmentRejected(reservation));
        }
        let pushed = state.unacked.push_until(expires, amendment, reservation);
        let sequence = pushed.map_err(|QueueFull(reservation)| AdjustmentRejected(reservation))?;
        // Hold it back while the link is unusable. The peer may still receive while its replies are
        // lost. It would apply the adjustment unacknowledged, and so would the key's next owner.
        let is_sent = self.is_usable();
        if is_sent {
            state.unacked.mark_sent(now, sequence);
        }
        drop(state);
        if is_sent {
            self.send_adjustment(sequence, &amendment);
        }
        self.activity.wake();
        Ok(sequence)
    }

    /// Whether this adjustment has left the queue. That includes one that expired or returned to the backlog.
    pub(crate) fn is_acknowledged(&self, sequence: u64) -> bool {
        !self.state.lock().unacked.is_outstanding(sequence)
    }

    pub(crate) fn has_pending_adjustments(&self) -> bool {
        !self.state.lock().unacked.is_empty()
    }

    pub(super) fn send_adjustment(&self, sequence: u64, amendment: &Adjustment) {
        let Adjustment { ask, change } = amendment;
        let put = self.send_queue.put(|writer| {
            let shape = writer.shape(&ask.rule)?;
            let request = Request::Amend(Amend {
                sequence,
                ask: PeerAsk::new(shape, ask.key, ask.cost),
                change: *change,
            });
            writer.frame(ADJUSTMENT_BIT | sequence, Nanos::MAX, |body| {
                put_request(body, &request)
            })
        });
        if put.is_err() {
            debug!(peer = %self.peer, "delayed an adjustment: the send queue is full");
        }
    }

    fn handle_pong(&self, now: Nanos, sent_at: Nanos, fingerprints: Fingerprints) {
        let mut state = self.state.lock();
        state.fingerprints = Some(fingerprints);
        state
            .health
            .handle_round_trip(now, now.saturating_sub(sent_at));
        let round_trip = state.health.round_trip().unwrap_or_default();
        self.round_trip
            .store(round_trip.as_nanos(), Ordering::Relaxed);
        if let Some(turn) = state.breaker.handle_pong() {
            self.handle_breaker_change(&state, turn);
        }
    }
}

const fn is_adjustment(id: u64) -> bool {
    id & ADJUSTMENT_BIT != 0
}

/// The rollbacks for the charges of a check. A check that an enforced (not shadow) limit refused has charged nothing.
fn rollbacks(asks: &[Ask], age: Nanos, verdicts: &[Verdict]) -> SmallVec<[Adjustment; 2]> {
    let both = || asks.iter().zip(verdicts);
    if both().any(|(ask, verdict)| ask.rule.is_enforced() && !verdict.is_allowed()) {
        return SmallVec::new();
    }
    let charged = both().filter(|(ask, verdict)| verdict.is_allowed() && ask.cost > Cost::ZERO);
    charged
        .map(|(ask, verdict)| Adjustment {
            ask: *ask,
            change: Change::GiveBack {
                slice: verdict.charged_slice,
                age,
            },
        })
        .collect()
}

fn read_verdicts(count: u8, body: &mut &[u8]) -> Result<SmallVec<[Verdict; 1]>, CodecError> {
    let mut verdicts = SmallVec::new();
    for _ in 0..count {
        verdicts.push(read_verdict(body)?);
    }
    if body.is_empty() {
        Ok(verdicts)
    } else {
        Err(CodecError::TrailingBytes)
    }
}
