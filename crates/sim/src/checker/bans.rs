//! Bans: none before enough failures are reported, and none forgotten.
//!
//! Only the first ban of a key is followed. A fault may hide it from a node for a while; it must be
//! back afterwards, unless a crash may have lost it.

use tollgate_limit::{Nanos, Reason};

use super::{
    crash::may_lose, key_history::KeyHistory, refusals::PROPAGATION, violation::Violation,
};
use crate::history::{Adjustment, AdjustmentKind, Answer, Response};

const BANNED: Response = Response::Refused(Reason::Banned);

/// Checks the answers of a key whose rule has a ban.
pub(super) fn check(key: &KeyHistory<'_>, violations: &mut Vec<Violation>) {
    let Some(ban) = key.rule.ban else { return };
    let adjustments = key.adjustments.iter().copied();
    let failures: Vec<&Adjustment> = adjustments
        .filter(|it| it.what == AdjustmentKind::Failure)
        .collect();
    let banned = key
        .answers
        .iter()
        .copied()
        .filter(|it| it.response == BANNED);
    let first_refusal = banned.min_by_key(|it| it.latest());
    violations.extend(first_refusal.and_then(|answer| banned_early(key, &failures, answer)));

    let observed = first_refusal.map(Answer::latest);
    let since = observed.into_iter().chain(due(key, &failures)).min();
    let Some((since, first)) = since.zip(failures.first()) else {
        return;
    };
    let ignored = key.answers.iter().find(|it| {
        it.response != BANNED
            && since.saturating_add(PROPAGATION) < it.asked
            && it.latest() < first.asked.saturating_add(ban.length)
            && !it.degraded
            && !key.is_disturbed(it.asked)
            && !key.is_disturbed(it.latest())
            && key.reset_by(it.latest()).is_none()
            && !may_lose(key, since, it.latest())
    });
    violations.extend(ignored.map(|answer| Violation::BanIgnored {
        key: key.name.to_owned(),
        check: answer.check,
        at: answer.asked,
        since,
    }));
}

fn banned_early(
    key: &KeyHistory<'_>,
    failures: &[&Adjustment],
    refusal: &Answer,
) -> Option<Violation> {
    let before = failures.iter().filter(|it| it.asked <= refusal.latest());
    let failures: u64 = before
        .map(|it| 1 + u64::from(key.may_be_applied_twice(it)))
        .sum();
    (failures < key.rule.capacity()).then(|| Violation::BannedEarly {
        key: key.name.to_owned(),
        check: refusal.check,
        failures,
    })
}

/// When enough failures were acknowledged, within one window and before any fault, to force a ban.
fn due(key: &KeyHistory<'_>, failures: &[&Adjustment]) -> Option<Nanos> {
    let mut acknowledged: Vec<Nanos> = failures.iter().filter_map(|it| it.answered).collect();
    acknowledged.sort_unstable();
    let needed = usize::try_from(key.rule.capacity()).ok()?;
    let at = *acknowledged.get(needed.checked_sub(1)?)?;
    let is_one_window = at.saturating_sub(failures.first()?.asked) < key.rule.window().span();
    let is_healthy = key.history.faults.iter().all(|fault| at < fault.since());
    (is_one_window && is_healthy).then_some(at)
}
