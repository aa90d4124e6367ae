//! Checks of peers that cannot be answered in their batch: their slots are on their way, or another node
//! decides.
//!
//! Each has a task of its own and a place in its stream's outbox. Invariants: it ends within the caller's
//! budget; a check is decided here at most once, whichever way it comes (INV-DECIDED-ONCE); what is relayed
//! is never relayed on; nothing is said where it is not known whether another node has counted.

use std::sync::Arc;

use smallvec::SmallVec;
use tollgate_cluster::{AskedAs, Behind, Course, Failure, Hold};
use tollgate_limit::{Ask, DecidedBy, Mode, Nanos, NodeId, Verdict};
use tollgate_wire::{
    identity::BootId,
    peer::{Reply, Said, Way},
};

use super::{
    PeerServer,
    dedup::{Arrival, Caller, CallerHistory, Undecided},
};
use crate::{
    clock::Clock as _,
    link::{Charges, Group, Link, PeerCheck, Response, SentRequest},
    spans::Begun,
};

/// Allows for timers that fire late at both ends.
const TIMER_MARGIN: Nanos = Nanos::from_millis(3);

/// The verdicts of one check.
pub(super) type Verdicts = SmallVec<[Verdict; 1]>;

/// One check that is answered later.
#[derive(Debug)]
pub(super) struct Later {
    pub(super) server: Arc<PeerServer>,
    /// The node that sent the check.
    pub(super) peer: NodeId,
    pub(super) asks: SmallVec<[Ask; 2]>,
    pub(super) mode: Mode,
    /// Whether the caller asks others for the rest of the check.
    pub(super) is_provisional: bool,
    pub(super) way: Way,
    /// What is remembered of the caller that the check is named by.
    pub(super) history: Arc<CallerHistory>,
    /// That caller, and the check's number with it.
    pub(super) caller: Caller,
    pub(super) number: u64,
    /// When nobody waits for an answer any more.
    pub(super) deadline: Nanos,
    /// If it is part of a recorded trace.
    pub(super) span: Option<Begun>,
}

/// What is said in the end.
#[derive(Debug)]
pub(super) enum Answer {
    Verdicts(Option<Said>, Verdicts),
    Other(Reply),
}

impl Later {
    /// The answer; `None` if there is none, or nobody waits for it any more. `say_none` tells the caller that it may
    /// come late, if at all.
    pub(super) async fn answer(self, say_none: impl Fn() -> Option<()>) -> Option<Answer> {
        let answer = self.find_answer(say_none).await;
        if let (Some(begun), Some(Answer::Verdicts(said, verdicts))) = (self.span, &answer) {
            let is_own = |said: &Said| said.boot == self.server.owner.boot;
            let is_relayed = !said.as_ref().is_none_or(is_own);
            self.server.spans.decided(begun, is_relayed, verdicts);
        }
        answer
    }

    async fn find_answer(&self, say_none: impl Fn() -> Option<()>) -> Option<Answer> {
        loop {
            let now = self.server.owner.clock.now();
            if now >= self.deadline {
                return None;
            }
            match self.course(now) {
                Course::Decide { .. } => match self.decide(now) {
                    Some(answer) => return Some(answer),
                    // A slot was closed this instant.
                    None if !self.await_handoff().await => return Some(self.not_owner()),
                    None => {}
                },
                Course::Hold => drop(self.await_handoff().await),
                Course::Relay(to, until) => {
                    return self.relay(now, until, &to, say_none).await;
                }
                Course::DecideOnCopy { degraded } => return self.decide_on_replica(degraded),
                Course::NotOwner => return Some(self.not_owner()),
            }
        }
    }

    /// Waits for as long as a response can still reach the caller. Returns whether the handoff ended.
    async fn await_handoff(&self) -> bool {
        let link = self.server.routes.load().link_to(&self.peer).cloned();
        let round_trip = link.map_or(Nanos::ZERO, |link| link.round_trip());
        let until = self
            .deadline
            .saturating_sub(round_trip)
            .saturating_sub(TIMER_MARGIN);
        self.server.owner.await_handoff(&self.asks, until).await
    }

    fn course(&self, now: Nanos) -> Course {
        let hold = self.server.owner.hold(&self.asks);
        let behind = self.behind();
        Course::of(
            self.asked_as(),
            &hold,
            (now, self.deadline),
            behind.as_ref(),
        )
    }

    const fn asked_as(&self) -> AskedAs {
        match self.way {
            Way::Owner => AskedAs::Owner,
            Way::Standby { .. } => AskedAs::Standby,
            Way::Relayed { .. } => AskedAs::Relayed,
        }
    }

    /// The owner of all keys, if it is another.
    fn behind(&self) -> Option<Behind> {
        let routes = self.server.routes.load();
        let link = routes.common_owner(&self.asks)?;
        Some(Behind {
            owner: link.peer().clone(),
            is_usable: link.is_usable(),
            has_copy: self.server.owner.has_copy(&routes, &self.asks),
        })
    }

    fn not_owner(&self) -> Answer {
        self.server.owner.counters.not_owner.raise();
        Answer::Other(self.server.not_owner())
    }

    /// Decides in slots that this node holds; `None` if one was closed meanwhile.
    fn decide(&self, now: Nanos) -> Option<Answer> {
        let (owner, group) = (&self.server.owner, self.group());
        let (arrival, mut verdicts) = (self.arrival(now), Verdicts::new());
        match self
            .history
            .decide_as_owner(owner, arrival, group, &mut verdicts)
        {
            Ok(said) => Some(Answer::Verdicts(said, verdicts)),
            Err(Undecided::TooLate) => Some(Answer::Other(Reply::TooLate)),
            Err(Undecided::SlotClosed) => None,
        }
    }

    fn arrival(&self, now: Nanos) -> Arrival {
        Arrival {
            now,
            number: self.number,
            is_late: self.server.owner.pause.is_late(now),
        }
    }

    fn group(&self) -> Group<'_> {
        Group {
            asks: &self.asks,
            mode: self.mode,
            is_provisional: self.is_provisional,
        }
    }

    /// Another node decides. What becomes of it is said, or nothing where it is not known.
    async fn relay(
        &self,
        now: Nanos,
        until: Nanos,
        to: &NodeId,
        say_none: impl Fn() -> Option<()>,
    ) -> Option<Answer> {
        if let Some(answer) = self.decided_before() {
            return Some(answer);
        }
        let routes = self.server.routes.load_full();
        let link = routes.link_to(to);
        let asked = link.and_then(|link| Some((link, self.ask(now, until, link)?)));
        let Some((link, asked)) = asked else {
            // Nobody was asked, so nobody counts.
            return self.after_relay(Failure::BreakerOpen);
        };
        let (boot, asked_as) = (asked.boot, asked.number);
        match self.hear(link, asked).await {
            Ok(answer) => Some(answer),
            Err(Failure::Timeout) if self.mode == Mode::Consume => match self.asked_as() {
                // The caller may yet be answered by that charge, asking another for it: it must hear of it.
                AskedAs::Owner => {
                    // This node lives, and decides for its other keys.
                    say_none();
                    let (said, verdicts) = link.hear_late(asked_as).await?;
                    Some(passed_on(link, boot, said, verdicts))
                }
                AskedAs::Standby | AskedAs::Relayed => {
                    let answer = self.after_relay(Failure::Timeout);
                    let name = link.request_id(asked_as);
                    let charges = Charges::new(self.asks.clone(), None);
                    link.handle_unused(asked_as, name, Arc::new(charges));
                    answer
                }
            },
            Err(failure) => self.after_relay(failure),
        }
    }

    /// What was said to this check when it came before.
    fn decided_before(&self) -> Option<Answer> {
        let by = match self.asked_as() {
            AskedAs::Standby => DecidedBy::Standby,
            AskedAs::Owner | AskedAs::Relayed => DecidedBy::Owner,
        };
        let (owner, mut verdicts) = (&self.server.owner, Verdicts::new());
        let said = self.history.repeat(owner, self.number, by, &mut verdicts)?;
        Some(Answer::Verdicts(Some(said), verdicts))
    }

    fn after_relay(&self, failure: Failure) -> Option<Answer> {
        match Course::after_relay(self.asked_as(), self.behind().as_ref()) {
            // If who was asked does not decide, somebody else does.
            Course::DecideOnCopy { degraded } => {
                self.decide_on_replica(degraded || failure == Failure::NotOwner)
            }
            Course::Decide { .. } | Course::Hold | Course::Relay(..) | Course::NotOwner => {
                match failure {
                    Failure::NotOwner => Some(self.not_owner()),
                    Failure::TooLate | Failure::BreakerOpen => Some(Answer::Other(Reply::TooLate)),
                    // It may have been counted.
                    Failure::Timeout | Failure::ConnectionLost => {
                        Some(Answer::Other(Reply::NoAnswer))
                    }
                }
            }
        }
    }

    fn ask(&self, now: Nanos, until: Nanos, link: &Link) -> Option<SentRequest> {
        let way = Way::Relayed {
            boot: self.caller.boot,
            link: self.caller.link,
            number: self.number,
        };
        self.server.owner.counters.relayed.raise();
        let trace = self.span.map(|begun| begun.context);
        link.send(
            now,
            PeerCheck {
                group: self.group(),
                deadline: until,
                extended_deadline: None,
                way,
                repeats: None,
                trace,
            },
        )
    }

    async fn hear(&self, link: &Link, asked: SentRequest) -> Result<Answer, Failure> {
        match asked.response.await {
            Ok(Response::Verdicts(_, said, verdicts)) if verdicts.len() == self.asks.len() => {
                Ok(passed_on(link, asked.boot, said, verdicts))
            }
            // An answer to another question: the peer is broken.
            Ok(Response::Verdicts(..) | Response::Counter(_)) => Err(Failure::Timeout),
            Ok(Response::Failed(failure)) => Err(failure),
            Err(_link_is_gone) => Err(Failure::ConnectionLost),
        }
    }

    fn decide_on_replica(&self, is_degraded: bool) -> Option<Answer> {
        let now = self.server.owner.clock.now();
        if now >= self.deadline {
            return None;
        }
        // Meanwhile it may have become the holder.
        if self.server.owner.hold(&self.asks) == Hold::Yes
            && let Some(answer) = self.decide(now)
        {
            return Some(answer);
        }
        let (owner, history, group) = (&self.server.owner, &self.history, self.group());
        let (arrival, mut verdicts) = (self.arrival(now), Verdicts::new());
        let said = history.decide_as_standby(owner, arrival, group, is_degraded, &mut verdicts);
        Some(said.map_or(Answer::Other(Reply::TooLate), |said| {
            Answer::Verdicts(Some(said), verdicts)
        }))
    }
}

/// What this boot of a peer has said, for who asked here.
fn passed_on(link: &Link, boot: BootId, said: Option<Said>, verdicts: Verdicts) -> Answer {
    let said = said.unwrap_or_else(|| Said {
        node: link.peer().as_str().to_owned(),
        boot,
        by: DecidedBy::Owner,
        degraded: false,
        repeated: false,
        provisional: false,
    });
    Answer::Verdicts(Some(said), verdicts)
}
