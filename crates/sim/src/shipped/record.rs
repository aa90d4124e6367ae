//! Converts the clients' records into a history.

use tollgate_limit::{DecidedBy, Ending, LimitCheck, Mode, Nanos, NodeId, Outcome};
use tollgate_wire::identity::BootId;

use crate::{
    checker::{Evidence, PendingAdjustment, Removal},
    history::{Adjustment, AdjustmentKind, Answer, History, Response, Rollback},
    load::{Answered, FollowUp, LoadSpec},
    rig::Rig,
};

/// The name of a counter in a history.
pub(super) fn name(limit: &str, value: &str) -> String {
    format!("{limit}/{value}")
}

/// Appends the checks and follow-ups of one load.
pub(super) fn write(history: &mut History, spec: &LoadSpec, responses: &[Answered]) {
    let first = history.answers.last().map_or(0, |last| last.check + 1);
    for (check, response) in (first..).zip(responses) {
        let Some(topic) = spec.topics.get(response.topic) else {
            continue;
        };
        for (limit, value) in topic {
            let decision = response
                .heard
                .iter()
                .find(|decision| decision.limit.name() == limit);
            // A refused check may skip some of its limits.
            if decision.is_none() && !response.heard.is_empty() {
                continue;
            }
            let key = name(limit, value);
            if let Some(sent) = response.follow_up {
                let what = match sent.request {
                    FollowUp::Refund | FollowUp::Release | FollowUp::Report(Ending::Success) => {
                        AdjustmentKind::Refund {
                            units: response.cost,
                            of: Some(check),
                        }
                    }
                    FollowUp::Report(Ending::Failure) => AdjustmentKind::Failure,
                    FollowUp::Reset => AdjustmentKind::Reset,
                };
                history.adjustments.push(Adjustment {
                    key: key.clone(),
                    what,
                    asked: sent.asked.into(),
                    answered: sent.answered.map(Nanos::from),
                });
            }
            history
                .answers
                .extend(answer((check, response), spec.mode, key, decision));
        }
    }
}

fn answer(
    (check, response): (u64, &Answered),
    mode: Mode,
    key: String,
    decision: Option<&LimitCheck>,
) -> Option<Answer> {
    let entry = NodeId::new(&response.entry.name())?;

    Some(Answer {
        check,
        key,
        cost: response.cost,
        asked: response.asked.into(),
        answered: decision.map(|_| response.answered.into()),
        decided: None,
        response: decision.map_or(Response::Nothing, |decision| {
            outcome(response, mode, decision)
        }),
        by: decision.map_or(DecidedBy::Owner, |decision| decision.decider.reported()),
        node: decision.map_or_else(|| entry.clone(), |decision| decision.node.clone()),
        boot: BootId(decision.map_or(0, |decision| decision.boot)),
        degraded: decision.is_some_and(|decision| decision.degraded),
        entry,
    })
}

fn outcome(response: &Answered, mode: Mode, decision: &LimitCheck) -> Response {
    match decision.verdict.outcome {
        Outcome::Refuse(reason) => Response::Refused(reason),
        Outcome::Allow if mode == Mode::Peek => Response::Peeked,
        Outcome::Allow if response.is_admitted() => Response::Admitted,
        Outcome::Allow => Response::Given,
    }
}

/// Adds the rules and the late rollbacks of these counters.
pub(super) fn rules(history: &mut History, rig: &Rig, counters: &[(String, String)]) {
    let rollbacks = rig.late_rollbacks();
    for (limit, value) in counters {
        if let Some((key, rule)) = rig.counter(limit, value) {
            history.rules.insert(name(limit, value), rule);
            let of_key = rollbacks.iter().filter(|(_, ask)| ask.key == key);
            history.rollbacks.extend(of_key.map(|(at, ask)| Rollback {
                key: name(limit, value),
                units: ask.cost.units(),
                at: (*at).into(),
            }));
        }
    }
}

pub(super) fn evidence(
    rig: &Rig,
    counters: &[(String, String)],
    removals: Vec<Removal>,
) -> Evidence {
    let tolerances = counters.iter().filter_map(|(limit, value)| {
        let capacity = rig.counter(limit, value)?.1.capacity();
        Some((
            name(limit, value),
            rig.limit(limit)?.tolerance()?.floor_of(capacity),
        ))
    });
    let pending = rig.pending_adjustments().lock();
    let pending = pending.iter().filter_map(|(seat, asked)| {
        Some(PendingAdjustment {
            entry: NodeId::new(&seat.name())?,
            asked: (*asked).into(),
        })
    });
    let extensions = rig.extensions().lock();
    let extensions = extensions.iter().filter_map(|((seat, asked), extension)| {
        Some(((NodeId::new(&seat.name())?, (*asked).into()), *extension))
    });
    Evidence {
        extensions: extensions.collect(),
        tolerances: tolerances.collect(),
        pending: pending.collect(),
        removals,
    }
}

/// Attributes each admission on credit to the key's owner at the time, because a fault of that node can lose it.
pub(super) fn attribute_credit(history: &mut History) {
    let admissions = history.answers.iter_mut().filter(|it| it.admitted() > 0);
    for answer in admissions.filter(|it| it.by == DecidedBy::Cached) {
        let holds = history.holds.iter();
        let begun = holds.filter(|it| it.key == answer.key && it.since <= answer.asked);
        if let Some(owner) = begun.max_by_key(|it| (it.until.min(answer.asked), it.since)) {
            (answer.node, answer.boot) = (owner.node.clone(), owner.boot);
        }
    }
}
