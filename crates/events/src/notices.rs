//! Finds the thresholds and bans that a verdict shows, and remembers which of them this node has reported.

use std::{array, collections::HashMap};

use parking_lot::Mutex;
use tollgate_limit::{DecidedBy, KeyHash, LimitDecision, Nanos, Outcome, Reason, Rule, Share};

use super::{
    SHARDS,
    format::{Kind, hex, time},
    shard_of,
};

/// Fills a table of 4,096 buckets. All shards together then take under 9 MiB.
const MAX_PER_SHARD: usize = 3_584;
/// Two checks compute slightly different ends for the same ban.
const BAN_SLACK_MS: u64 = 1_000;

#[derive(Debug)]
pub(super) struct Notices([Mutex<Reported>; SHARDS]);

#[derive(Debug)]
pub(super) struct Notice {
    pub(super) kind: Kind,
    pub(super) id: String,
    /// The members of `data` that follow the key.
    pub(super) members: String,
}

/// When each reported notice expires, in Unix milliseconds.
#[derive(Debug, Default)]
struct Reported(HashMap<(KeyHash, Topic), u64>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Topic {
    Threshold(Share),
    Ban,
}

impl Notices {
    pub(super) fn new() -> Self {
        Self(array::from_fn(|_| Mutex::default()))
    }

    /// Passes each new notice to `publish`. If that returns false, the key's next check tries again.
    pub(super) fn find(&self, unix_ms: u64, one: &LimitDecision, publish: impl Fn(Notice) -> bool) {
        let (shard, size) = (&self.0[shard_of(one.key)], one.rule.capacity());
        // A ban reports the whole limit as used, and a fallback does not know the key's count.
        if one.verdict.outcome == Outcome::Refuse(Reason::Banned) {
            // A pause has the same reason, and is no event.
            if one.refusal_cause().is_none() {
                shard.lock().ban(unix_ms, one, publish);
            }
        } else if size > 0 && !matches!(one.decided_by, DecidedBy::Fallback | DecidedBy::Switch) {
            let shares = one.limit.notify_at().iter();
            for share in shares.take_while(|it| it.is_reached(one.verdict.used, size)) {
                shard.lock().threshold(unix_ms, one, *share, &publish);
            }
        }
    }
}

impl Reported {
    fn threshold(
        &mut self,
        unix_ms: u64,
        one: &LimitDecision,
        share: Share,
        publish: impl Fn(Notice) -> bool,
    ) {
        let subject = (one.key, Topic::Threshold(share));
        let known = self.0.get(&subject).copied();
        if known.is_some_and(|expiry| unix_ms < expiry) {
            return;
        }
        let end = period_end(&one.rule, unix_ms, one.verdict.reset_after);
        let window_ms = one.rule.window().span().ceil_millis();
        let expiry = end.unwrap_or(unix_ms + window_ms);
        // The period has ended by this node's clock, but not yet by the owner's.
        if known == Some(expiry) {
            return;
        }
        let (threshold, used, size) = (share.as_f64(), one.verdict.used, one.rule.capacity());
        let shadow = !one.rule.is_enforced();
        let mut members =
            format!(r#""threshold":{threshold},"used":{used},"size":{size},"shadow":{shadow}"#);
        members.extend(end.map(|it| format!(r#","period_end":"{}""#, time(it))));
        let period = end.unwrap_or(expiry - expiry % window_ms);
        let (kind, id) = (
            Kind::Threshold,
            format!("{}-{threshold}-{period}", hex(one.key)),
        );
        if publish(Notice { kind, id, members }) {
            self.insert(subject, expiry);
        }
    }

    fn ban(&mut self, unix_ms: u64, one: &LimitDecision, publish: impl Fn(Notice) -> bool) {
        let subject = (one.key, Topic::Ban);
        let until = unix_ms + one.verdict.more_after.ceil_millis();
        if self
            .0
            .get(&subject)
            .is_some_and(|known| known.abs_diff(until) < BAN_SLACK_MS)
        {
            return;
        }
        let (kind, id) = (
            Kind::Ban,
            format!("{}-ban-{}", hex(one.key), (until + 500) / 1000),
        );
        let members = format!(
            r#""until":"{}","shadow":{}"#,
            time(until),
            !one.rule.is_enforced()
        );
        if publish(Notice { kind, id, members }) {
            self.insert(subject, until);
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
    let end = Nanos::from_millis(unix_ms).saturating_add(reset_after);
    let middle = end.saturating_sub(Nanos::new(rule.window().span().as_nanos() / 2));
    Some(
        middle
            .saturating_add(rule.window_left(middle)?)
            .ceil_millis(),
    )
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Algorithm, Alignment, CalendarUnit, FixedWindow, Zone};

    use super::*;

    #[test]
    fn nodes_with_different_clocks_name_the_same_period() {
        const DAY_MS: u64 = 86_400_000;
        let alignment = Alignment::Calendar(CalendarUnit::Month, Zone::utc());
        let rule = Rule::new(Algorithm::FixedWindow(FixedWindow {
            limit: 1,
            alignment,
        }));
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
