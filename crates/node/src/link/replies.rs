//! What the peer answers: told to those who wait, or settled late.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use smallvec::SmallVec;
use tollgate_cluster::{Amendment, Failure, QueueFull, Returned};
use tollgate_limit::{Ask, Change, Cost, Nanos, Verdict};
use tollgate_wire::{
    CodecError,
    identity::BootId,
    peer::{
        Amend, PeerAsk, Reply, Request, Said, Verdicts, is_pending, put_request, read_reply,
        read_verdict,
    },
};
use tracing::{debug, warn};

use super::{
    AMEND, AdjustmentRejected, Fingerprints, Link, PING, Response,
    late_replies::{Charges, Late, RequestId, Unwanted},
};
use crate::{adjustment_queue::Reservation, clock::Clock as _};

/// How long who has passed a check on waits for an answer that is late already.
const LATE_ANSWER: Duration = Duration::from_millis(200);
/// The least time between two warnings about dropped rollbacks.
const WARNING_INTERVAL: Nanos = Nanos::from_millis(1_000);

impl Link {
    /// Takes one frame of the peer.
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
        let heard = match read_reply(&mut body)? {
            Reply::Verdicts(Verdicts { count, said }) => {
                Response::Verdicts(now, said, read_verdicts(count, &mut body)?)
            }
            Reply::Counter(counter) => Response::Counter(counter),
            Reply::NotOwner { .. } if is_amendment(id) => {
                let returned = self.state.lock().amendments.take_back(id & !AMEND);
                self.adjustments.hand_back(now, &self.peer, returned);
                return Ok(());
            }
            Reply::NotOwner { .. } => Response::Failed(Failure::NotOwner),
            Reply::TooLate if is_amendment(id) => {
                let returned = self.state.lock().amendments.renew(now, id & !AMEND);
                self.adjustments.hand_back(now, &self.peer, returned);
                return Ok(());
            }
            Reply::TooLate => Response::Failed(Failure::TooLate),
            Reply::Done => {
                if is_amendment(id) {
                    self.state.lock().amendments.acknowledge(id & !AMEND);
                }
                return Ok(());
            }
            Reply::Pong {
                placement,
                policies,
            } => {
                if id & PING != 0 {
                    self.handle_pong(
                        now,
                        Nanos::new(id & !PING),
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
        self.tell(now, id, heard);
        Ok(())
    }

    /// The peer is running and has the check, so failing over would only add a second decider.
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

    fn tell(&self, now: Nanos, number: u64, heard: Response) {
        let mut state = self.state.lock();
        let pending = state.in_flight.take(number);
        if pending.is_none() || heard == Response::Failed(Failure::TooLate) {
            state.health.handle_unreliable(now);
        }
        match pending {
            Some(pending) => {
                state.breaker.handle_answer();
                if state.in_flight.is_empty() {
                    // Cancelling the timer is cheaper than being woken by it.
                    self.timer.notify_one();
                }
                if heard == Response::Failed(Failure::Timeout) {
                    // What the check was passed on to may still answer.
                    state.late.handle_timeout(now, number, pending.sent_at);
                }
                drop(state);
                self.counters
                    .latencies
                    .record(now.saturating_sub(pending.sent_at));
                // The asker may have gone away: then nobody needs to know.
                drop(pending.payload.tell.send(heard));
            }
            None => {
                let Response::Verdicts(_, said, verdicts) = heard else {
                    return;
                };
                let unwanted = state.late.handle_reply(number, Late { said, verdicts });
                drop(state);
                self.undo(now, unwanted);
            }
        }
    }

    /// A check that timed out here was answered: what is told late of other charges for it goes back.
    pub(crate) fn discard_late_reply(&self, number: u64, id: RequestId, charges: Arc<Charges>) {
        let unwanted = self
            .state
            .lock()
            .late
            .discard_late_reply(number, id, charges);
        self.undo(self.clock.now(), unwanted);
    }

    /// Waits for what the peer says late to a check that timed out here; not for ever.
    pub(crate) async fn await_late_reply(
        &self,
        number: u64,
    ) -> Option<(Option<Said>, SmallVec<[Verdict; 1]>)> {
        let late = self.state.lock().late.handle_awaited(number)?;
        let late = tokio::time::timeout(LATE_ANSWER, late).await.ok()?.ok()?;
        Some((late.said, late.verdicts))
    }

    fn undo(&self, now: Nanos, unwanted: Option<Unwanted>) {
        let Some(unwanted) = unwanted else { return };
        let Late { said, verdicts } = unwanted.late;
        let charges = unwanted.charges;
        // Who was told first gives it back.
        if said.as_ref().is_some_and(|said| said.repeated) {
            return;
        }
        let boot = match &said {
            Some(said) => said.boot,
            None => self.state.lock().amendments.owner(),
        };
        if !charges.is_first_told(boot, unwanted.name) {
            return;
        }
        let age = now.saturating_sub(unwanted.asked_at);
        let is_own = said
            .as_ref()
            .is_none_or(|said| said.node == self.peer.as_str());
        for amendment in charges_of(&charges.asks, age, &verdicts) {
            if is_own {
                self.roll_back(now, age, amendment, said.as_ref().map(|said| said.boot));
            } else {
                // The peer had passed the check on.
                self.adjustments.give_back(now, age, amendment, boot);
            }
        }
    }

    /// Gives a charge that is so old at most back to the boot of the peer that charged, if it is told; to another it is a refund. Sent
    /// again until it is acknowledged or its window has passed. If too much is outstanding the charge stays: the error is to
    /// refuse.
    pub(crate) fn roll_back(
        &self,
        now: Nanos,
        age: Nanos,
        amendment: Amendment,
        boot: Option<BootId>,
    ) {
        let change = Returned {
            amendment,
            expires: now.saturating_add(amendment.life_left(age)),
            boot: boot.filter(|_| !amendment.outlives_owner()),
        };
        if self.adjust(now, change, None).is_err() {
            let mut state = self.state.lock();
            if now >= state.quiet_until {
                state.quiet_until = now.saturating_add(WARNING_INTERVAL);
                warn!(peer = %self.peer, "a charge stays: too much is outstanding");
            }
        }
    }

    /// Changes a counter of the peer, sent again until it is acknowledged or has expired; `room` is kept
    /// as long. Its number.
    ///
    /// # Errors
    /// [`AdjustmentRejected`]: nothing is sent.
    pub(crate) fn adjust(
        &self,
        now: Nanos,
        change: Returned,
        room: Option<Reservation>,
    ) -> Result<u64, AdjustmentRejected> {
        let mut state = self.state.lock();
        let Returned {
            amendment, expires, ..
        } = change.for_owner(now, state.amendments.owner());
        if state.is_retired || expires <= now {
            return Err(AdjustmentRejected(room));
        }
        let pushed = state.amendments.push_until(expires, amendment, room);
        let sequence = pushed.map_err(|QueueFull(room)| AdjustmentRejected(room))?;
        // Else it waits: a peer that hears and is not heard would do what the next one does again.
        let is_sent = self.is_usable();
        if is_sent {
            state.amendments.mark_sent(now, sequence);
        }
        drop(state);
        if is_sent {
            self.send_amendment(sequence, &amendment);
        }
        self.activity.wake();
        Ok(sequence)
    }

    /// Whether the peer has said that it did what has this number.
    pub(crate) fn is_acknowledged(&self, sequence: u64) -> bool {
        !self.state.lock().amendments.is_outstanding(sequence)
    }

    /// Whether a change waits for the peer.
    pub(crate) fn has_pending_adjustments(&self) -> bool {
        !self.state.lock().amendments.is_empty()
    }

    pub(super) fn send_amendment(&self, sequence: u64, amendment: &Amendment) {
        let Amendment { ask, change } = amendment;
        let put = self.lane.put(|writer| {
            let shape = writer.shape(&ask.rule)?;
            let request = Request::Amend(Amend {
                sequence,
                ask: PeerAsk::new(shape, ask.key, ask.cost),
                change: *change,
            });
            writer.frame(AMEND | sequence, Nanos::MAX, |body| {
                put_request(body, &request)
            })
        });
        if put.is_err() {
            debug!(peer = %self.peer, "an amendment waits: the next tick sends it again");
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
            self.turn(&state, turn);
        }
    }
}

/// Whether a reply of this id is to an amendment.
const fn is_amendment(id: u64) -> bool {
    id & AMEND != 0
}

/// What an owner charged for a check that is so old: nothing if a limit refused that is enforced.
fn charges_of(asks: &[Ask], age: Nanos, verdicts: &[Verdict]) -> SmallVec<[Amendment; 2]> {
    let both = || asks.iter().zip(verdicts);
    if both().any(|(ask, verdict)| ask.rule.is_enforced() && !verdict.is_allowed()) {
        return SmallVec::new();
    }
    let charged = both().filter(|(ask, verdict)| verdict.is_allowed() && ask.cost > Cost::ZERO);
    charged
        .map(|(ask, verdict)| Amendment {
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
