//! Finds the thresholds and bans that a verdict shows, and remembers which of them this node has reported.

use std::{array, collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tollgate_config::EventType;
use tollgate_limit::{Decider, KeyHash, LimitCheck, Nanos, Outcome, Reason, Rule, Share};

use super::{
    SHARDS,
    format::{hex, time},
    shard_of,
};

/// Fills a table of 4,096 buckets. All shards together then take under 11 MiB.
const MAX_PER_SHARD: usize = 3_584;
/// Two checks compute slightly different ends for the same ban.
const BAN_SLACK_MS: u64 = 1_000;
/// The pause before a dropped notice is repeated. Without it, each check would repeat it to the other destination.
const REPEAT_MS: u64 = 5_000;
/// One reading of the owner's counter confirms a key's estimates of this long.
const CONFIRMATION_MS: u64 = 250;
/// The time until the owner has the charges of all those estimates.
pub const CONFIRMATION_DELAY: Duration = Duration::from_millis(2 * CONFIRMATION_MS);
const CUTOFF_SUFFIX: &str = "-cutoff";

#[derive(Debug)]
pub(super) struct Notices([Mutex<Reported>; SHARDS]);

#[derive(Debug)]
pub(super) struct Notice {
    pub(super) kind: EventType,
    pub(super) id: String,
    /// The members of `data` that follow the key.
    pub(super) members: String,
}

/// Which of its destinations had room for an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Queued {
    Everywhere,
    Partly,
}

/// When each entry expires, in Unix milliseconds.
#[derive(Debug, Default)]
struct Reported(HashMap<(KeyHash, Topic), u64>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Topic {
    Threshold {
        share: Share,
        size: u64,
    },
    /// A threshold that a refusal has reported before the key reached it.
    CutOff {
        share: Share,
        size: u64,
    },
    Ban,
    DroppedBan,
    Confirmation,
}

impl Notices {
    pub(super) fn new() -> Self {
        Self(array::from_fn(|_| Mutex::default()))
    }

    /// Passes each new notice to `publish`.
    pub(super) fn find(
        &self,
        unix_ms: u64,
        decided: &LimitCheck,
        used: u64,
        publish: impl Fn(Notice) -> Queued,
    ) {
        let shard = &self.0[shard_of(decided.key)];
        let size = decided.rule.capacity();
        // A pause or a tenant's share says nothing about the key's count.
        if decided.refusal_cause().is_some() {
            return;
        }
        // A ban reports the whole limit as used, and a fallback does not know the key's count.
        if decided.verdict.outcome == Outcome::Refuse(Reason::Banned) {
            shard.lock().ban(unix_ms, decided, publish);
        } else if size > 0
            && !matches!(
                decided.decider,
                Decider::Fallback | Decider::KillSwitch | Decider::Override
            )
        {
            // With costs above 1, a key can be cut off below any threshold. A cost that never fits says nothing.
            let is_cut_off = !matches!(
                decided.verdict.outcome,
                Outcome::Allow | Outcome::Refuse(Reason::CostExceedsLimit)
            );
            let shares = decided.limit.notify_at().iter();
            for share in shares.take_while(|share| is_cut_off || share.is_reached(used, size)) {
                shard
                    .lock()
                    .threshold(unix_ms, decided, used, *share, &publish);
            }
        }
    }

    /// Whether an estimate reaches an unreported threshold, and no reading of the owner's counter is due yet.
    pub(super) fn needs_confirmation(&self, unix_ms: u64, estimate: &LimitCheck) -> bool {
        let key = estimate.key;
        let size = estimate.rule.capacity();
        let shares = estimate.limit.notify_at().iter().copied();
        shares
            .take_while(|share| share.is_reached(estimate.verdict.used, size))
            .any(|share| {
                let mut reported = self.0[shard_of(key)].lock();
                let is_needed = !reported.has(unix_ms, (key, Topic::Threshold { share, size }))
                    && !reported.has(unix_ms, (key, Topic::Confirmation));
                if is_needed {
                    reported.insert((key, Topic::Confirmation), unix_ms + CONFIRMATION_MS);
                }
                is_needed
            })
    }
}

impl Reported {
    fn has(&self, unix_ms: u64, subject: (KeyHash, Topic)) -> bool {
        self.0.get(&subject).is_some_and(|expiry| unix_ms < *expiry)
    }

    fn threshold(
        &mut self,
        unix_ms: u64,
        decided: &LimitCheck,
        used: u64,
        share: Share,
        publish: impl Fn(Notice) -> Queued,
    ) {
        let size = decided.rule.capacity();
        let reached = (decided.key, Topic::Threshold { share, size });
        // An early notice must not suppress that of the real crossing.
        let (kind, subject, suffix) = match share.is_reached(used, size) {
            true => (EventType::Threshold, reached, ""),
            false => (
                EventType::Cutoff,
                (decided.key, Topic::CutOff { share, size }),
                CUTOFF_SUFFIX,
            ),
        };
        if self.has(unix_ms, subject) || self.has(unix_ms, reached) {
            return;
        }
        let end = period_end(&decided.rule, unix_ms, decided.verdict.reset_after);
        let window_ms = decided.rule.window().span().ceil_millis();
        let expiry = end.unwrap_or(unix_ms + window_ms);
        // The period has ended by this node's clock, but not yet by the owner's.
        if self.0.get(&subject) == Some(&expiry) {
            return;
        }
        let threshold = share.as_f64();
        let shadow = !decided.rule.is_enforced();
        let refused = !decided.verdict.is_allowed();
        let mut members = format!(
            r#""threshold":{threshold},"used":{used},"size":{size},"shadow":{shadow},"refused":{refused}"#
        );
        members.extend(end.map(|end| format!(r#","period_end":"{}""#, time(end))));
        let period = end.unwrap_or(expiry - expiry % window_ms);
        let id = format!("{}-{threshold}-{period}-{size}{suffix}", hex(decided.key));
        match publish(Notice { kind, id, members }) {
            Queued::Everywhere => self.insert(subject, expiry),
            Queued::Partly => self.insert(subject, expiry.min(unix_ms + REPEAT_MS)),
        }
    }

    fn ban(&mut self, unix_ms: u64, decided: &LimitCheck, publish: impl Fn(Notice) -> Queued) {
        let subject = (decided.key, Topic::Ban);
        let dropped = (decided.key, Topic::DroppedBan);
        let until = unix_ms + decided.verdict.more_after.ceil_millis();
        let known = self.0.get(&subject);
        if known.is_some_and(|known| known.abs_diff(until) < BAN_SLACK_MS)
            || self.has(unix_ms, dropped)
        {
            return;
        }
        let id = format!("{}-ban-{}", hex(decided.key), (until + 500) / 1000);
        let members = format!(
            r#""until":"{}","shadow":{}"#,
            time(until),
            !decided.rule.is_enforced()
        );
        match publish(Notice {
            kind: EventType::Ban,
            id,
            members,
        }) {
            Queued::Everywhere => self.insert(subject, until),
            Queued::Partly => self.insert(dropped, unix_ms + REPEAT_MS),
        }
    }

    /// A full table forgets the eighth that expires first, because a repeated notice is better than a missing one.
    fn insert(&mut self, subject: (KeyHash, Topic), expiry: u64) {
        if self.0.len() >= MAX_PER_SHARD {
            let mut all = Vec::from_iter(self.0.drain());
            let (_, _, kept) = all.select_nth_unstable_by_key(MAX_PER_SHARD / 8, |it| it.1);
            self.0.extend(kept.iter().copied());
        }
        self.0.insert(subject, expiry);
    }
}

/// The end of the fixed window in which the owner has counted; `None` for other algorithms.
///
/// Near a boundary, this node's clock may be in another period than the owner's. The middle of the period, computed
/// from the owner's `reset_after`, is in the right one.
fn period_end(rule: &Rule, unix_ms: u64, reset_after: Nanos) -> Option<u64> {
    let now = Nanos::from_millis(unix_ms);
    // An empty counter has no time until its reset.
    let left = if reset_after == Nanos::ZERO {
        rule.window_left(now)?
    } else {
        reset_after
    };
    let end = now.saturating_add(left);
    let middle = end.saturating_sub(Nanos::new(rule.window().span().as_nanos() / 2));
    Some(
        middle
            .saturating_add(rule.window_left(middle)?)
            .ceil_millis(),
    )
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Algorithm, Alignment, CalendarUnit, FixedWindow, TimeZone};

    use super::*;

    #[test]
    fn nodes_with_different_clocks_name_the_same_period() {
        const DAY_MS: u64 = 86_400_000;
        let alignment = Alignment::Calendar(CalendarUnit::Month, TimeZone::utc());
        let rule = Rule::new(Algorithm::FixedWindow(FixedWindow::new(1, alignment)));
        let (february, march) = (31 * DAY_MS, 59 * DAY_MS);
        for (owner, end) in [
            (february - 1, february),
            (february, march),
            (march - 1, march),
        ] {
            for entry in [owner - 5_000, owner, owner + 5_000] {
                assert_eq!(
                    period_end(&rule, entry, Nanos::from_millis(end - owner)),
                    Some(end)
                );
            }
        }
    }

    #[test]
    fn a_flood_of_short_notices_leaves_a_long_one() {
        let mut reported = Reported::default();
        let subject = |number| (KeyHash::from_halves(0, number), Topic::Ban);
        reported.insert(subject(0), 1_000_000);
        (1..10_000).for_each(|number| reported.insert(subject(number), number));
        assert!(reported.0.contains_key(&subject(0)));
        assert_eq!(reported.0.capacity(), MAX_PER_SHARD);
    }
}
