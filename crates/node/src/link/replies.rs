//! Handles a peer's replies, rolls back the charges of replies that came too late, and sends the peer adjustments.
//!
//! **Replies.** The frame id shows whether a reply is for a check, a ping or an adjustment. For a check, the frame id
//! is the request's `number` on this link, and the reply goes to the task that waits for it.
//!
//! **Late replies.** Say node A forwards a check to B, times out, and lets C decide it instead. If B then replies that
//! it has charged the check too, that reply is *unused*, and A sends B a *rollback*, which undoes that charge. B may
//! also have *relayed* the check to another node. The reply then names that node as its *decider*, and the rollback
//! goes there. A reply without a decider was decided by the peer itself.
//!
//! **Adjustments.** An adjustment is a later change to a counter. A rollback usually names its charge by the clock of
//! the *boot* (process run) that made it, so only that boot can apply it. Any owner of the key can apply a *refund*.
//! An adjustment gets a `sequence` number, and stays in this link's queue until the peer acknowledges it or it expires.
//! If the peer does not own the counter, it moves to the *backlog*: the node-wide queue that finds the current owner.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use smallvec::SmallVec;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope, Failure, QueueFull};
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
    late_replies::{HandledCharges, LateReply, RequestId, UnusedReply},
};
use crate::{adjustment_backlog::BacklogRoom, clock::Clock as _};

/// How much longer a relaying node waits after its request has timed out. It passes a late reply on to the check's
/// sender, which knows whether the charge must be rolled back.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_millis(200);
const WARNING_INTERVAL: Nanos = Nanos::from_millis(1_000);

impl Link {
    pub(super) fn handle_reply(
        &self,
        now: Nanos,
        frame_id: u64,
        mut body: &[u8],
    ) -> Result<(), CodecError> {
        // An interim reply: the peer is still working on the check.
        if is_pending(body) {
            self.extend_deadline(frame_id);
            return Ok(());
        }
        let response = match read_reply(&mut body)? {
            Reply::Verdicts(Verdicts {
                count,
                said: decider,
            }) => Response::Verdicts(now, decider, read_verdicts(count, &mut body)?),
            Reply::Counter(counter) => Response::Counter(counter),
            Reply::NotOwner { .. } if is_adjustment(frame_id) => {
                let unapplied = self.state.lock().unacked.remove(sequence_of(frame_id));
                self.move_to_backlog(now, unapplied);
                return Ok(());
            }
            Reply::NotOwner { .. } => Response::Failed(Failure::NotOwner),
            // The peer was paused and never applies this sequence number, so the adjustment gets a new one.
            Reply::TooLate if is_adjustment(frame_id) => {
                let not_requeued = self
                    .state
                    .lock()
                    .unacked
                    .requeue(now, sequence_of(frame_id));
                self.move_to_backlog(now, not_requeued);
                return Ok(());
            }
            Reply::TooLate => Response::Failed(Failure::TooLate),
            Reply::Done => {
                if is_adjustment(frame_id) {
                    self.state.lock().unacked.acknowledge(sequence_of(frame_id));
                }
                return Ok(());
            }
            Reply::Pong {
                placement,
                policies,
            } => {
                if frame_id & PING_BIT != 0 {
                    self.handle_pong(
                        now,
                        Nanos::new(frame_id & !PING_BIT),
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
            // The peer relayed the check and got no response.
            Reply::NoAnswer => Response::Failed(Failure::Timeout),
        };
        // The frame id of a check is its request number.
        self.deliver(now, frame_id, response);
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
        // The peer is running, but too slow for this node. It may therefore still be serving other nodes.
        if pending.is_none() || response == Response::Failed(Failure::TooLate) {
            state.health.handle_unreliable(now);
        }
        match pending {
            Some(pending) => {
                state.breaker.handle_answer();
                if state.in_flight.is_empty() {
                    // Tell the timer task that no deadline is left, which is cheaper than letting its timer fire.
                    self.timer.notify_one();
                }
                if response == Response::Failed(Failure::Timeout) {
                    // The peer relayed the check, and the final node may still reply.
                    state
                        .late_replies
                        .handle_timeout(now, number, pending.sent_at);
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
                    .late_replies
                    .handle_reply(number, LateReply { decider, verdicts });
                drop(state);
                self.roll_back_unused(now, unused);
            }
        }
    }

    /// Records that a check has finished without the reply to its timed-out request `number`.
    ///
    /// If that reply has arrived or arrives later, the link rolls back its charge. `id` names the check on every link
    /// by which it was sent. Those links share `charges`, which lists the charges that must not be rolled back.
    pub(crate) fn roll_back_late_reply(
        &self,
        number: u64,
        id: RequestId,
        charges: Arc<HandledCharges>,
    ) {
        let unused = self
            .state
            .lock()
            .late_replies
            .handle_check_finished(number, id, charges);
        self.roll_back_unused(self.clock.now(), unused);
    }

    /// Waits up to [`LATE_REPLY_TIMEOUT`] for the reply to a check that has timed out.
    pub(crate) async fn await_late_reply(
        &self,
        number: u64,
    ) -> Option<(Option<Decider>, SmallVec<[Verdict; 1]>)> {
        let late = self.state.lock().late_replies.subscribe(number)?;
        let late = tokio::time::timeout(LATE_REPLY_TIMEOUT, late)
            .await
            .ok()?
            .ok()?;
        Some((late.decider, late.verdicts))
    }

    /// Rolls back the charges that an unused reply reports, unless another reply accounts for them.
    ///
    /// Say A times out on the owner B and asks the standby C, which relays the check to B. B charges it once, but
    /// replies twice: directly, and through C. If A uses either reply, the charge must stay. If A uses neither, the
    /// charge must be rolled back only once.
    fn roll_back_unused(&self, now: Nanos, unused: Option<UnusedReply>) {
        let Some(unused) = unused else { return };
        let LateReply { decider, verdicts } = unused.reply;
        // This reply only repeats an earlier one, and the charge is kept or rolled back on account of that one.
        if decider.as_ref().is_some_and(|decider| decider.repeated) {
            return;
        }
        let named_boot = decider.as_ref().map(|decider| decider.boot);
        let charged_by = named_boot.unwrap_or_else(|| self.state.lock().peer_boot());
        // The claim fails if the check's result rests on this charge, or if another link has rolled it back.
        if !unused.charges.claim_rollback(charged_by, unused.id) {
            return;
        }
        let age = now.saturating_sub(unused.sent_at);
        let was_relayed = decider.is_some_and(|decider| decider.node != self.peer.as_str());
        let backlog = &self.backlog;
        for rollback in rollbacks(&unused.charges.asks, age, &verdicts) {
            backlog.late_rollbacks.notify(&rollback.ask);
            if was_relayed {
                // Another node holds the charge, and the backlog routes the rollback there.
                backlog.queue_rollback(now, age, rollback, charged_by);
            } else {
                self.roll_back(now, age, rollback, named_boot);
            }
        }
    }

    /// Queues the rollback of a charge that the peer made at most `age` ago.
    ///
    /// `boot` is the run of the peer that made the charge, and `None` stands for its current run. If the peer has
    /// restarted since, the rollback becomes a refund, which finds the charge by its age instead of by that boot's
    /// clock. If the queue is full, the charge stays as an over-count.
    pub(crate) fn roll_back(
        &self,
        now: Nanos,
        age: Nanos,
        rollback: Adjustment,
        boot: Option<BootId>,
    ) {
        let unsent = AdjustmentEnvelope {
            amendment: rollback,
            expires: now.saturating_add(rollback.life_left(age)),
            // Any owner can roll back a fixed window or a concurrency permit, so those rollbacks need no boot.
            boot: boot.filter(|_| !rollback.suits_any_owner()),
        };
        if self.adjust(now, unsent, None).is_err() {
            let mut state = self.state.lock();
            if now >= state.next_rollback_warning {
                state.next_rollback_warning = now.saturating_add(WARNING_INTERVAL);
                warn!(peer = %self.peer, "a charge stays: too much is outstanding");
            }
        }
    }

    /// Queues an adjustment, new or from the backlog, and returns its sequence number.
    ///
    /// [`AdjustmentEnvelope`] is an adjustment with its expiry and the boot that it is meant for. The link retransmits it, and
    /// holds `reservation` (its capacity in the backlog), until it is acknowledged or expires.
    ///
    /// # Errors
    /// [`AdjustmentRejected`]: nothing is sent.
    pub(crate) fn adjust(
        &self,
        now: Nanos,
        unsent: AdjustmentEnvelope,
        reservation: Option<BacklogRoom>,
    ) -> Result<u64, AdjustmentRejected> {
        let mut state = self.state.lock();
        let AdjustmentEnvelope {
            amendment: adjustment,
            expires,
            ..
        } = unsent.for_owner(now, state.peer_boot());
        if state.is_retired || expires <= now {
            return Err(AdjustmentRejected(reservation));
        }
        let pushed = state.unacked.push_until(expires, adjustment, reservation);
        let sequence = pushed.map_err(|QueueFull(reservation)| AdjustmentRejected(reservation))?;
        // Hold it back while the link is unusable, because the peer may still receive although its replies are lost.
        // Without an acknowledgement, the adjustment would also go to the key's next owner, and be applied twice.
        let is_sent = self.is_usable();
        if is_sent {
            state.unacked.mark_sent(now, sequence);
        }
        drop(state);
        if is_sent {
            self.send_adjustment(sequence, &adjustment);
        }
        self.activity.wake();
        Ok(sequence)
    }

    /// Whether this adjustment was acknowledged, expired or moved to the backlog.
    pub(crate) fn has_left_queue(&self, sequence: u64) -> bool {
        !self.state.lock().unacked.is_outstanding(sequence)
    }

    pub(crate) fn has_pending_adjustments(&self) -> bool {
        !self.state.lock().unacked.is_empty()
    }

    /// Passes adjustments that the peer has not applied to the backlog, which finds their owner.
    pub(super) fn move_to_backlog(
        &self,
        now: Nanos,
        unapplied: impl IntoIterator<Item = (AdjustmentEnvelope, Option<BacklogRoom>)>,
    ) {
        self.backlog.requeue_rejected(now, &self.peer, unapplied);
    }

    pub(super) fn send_adjustment(&self, sequence: u64, adjustment: &Adjustment) {
        let Adjustment { ask, change } = adjustment;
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
        if let Some(transition) = state.breaker.handle_pong() {
            self.handle_breaker_change(&state, transition);
        }
    }
}

const fn is_adjustment(frame_id: u64) -> bool {
    frame_id & ADJUSTMENT_BIT != 0
}

const fn sequence_of(frame_id: u64) -> u64 {
    frame_id & !ADJUSTMENT_BIT
}

/// One rollback (`GiveBack`) for each limit that a check has charged. An [`Ask`] is one limit's key, rule and cost. If
/// an enforced (not shadow) limit refused the check, nothing was charged.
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
