//! Names the limits that hold a node's counter memory, that lose counters, and whose growth causes that.

use std::collections::BTreeMap;

use tollgate_limit::{Limit, LimitId, LimitWorth, Nanos, Policies};
use tollgate_store::LimitMemory;

/// How long the status shows an eviction.
pub(crate) const EVICTION_SHOWN_FOR: Nanos = Nanos::from_millis(3_600_000);
/// A warning or a log line lists this many evicted limits.
const MAX_LISTED: usize = 5;
/// The limits of an older release's counters, and those that are no longer configured.
const UNKNOWN: (&str, &str) = ("", "unknown");

/// What eviction must know of each configured limit, and cannot tell from its counters.
pub fn limit_worths(policies: &Policies) -> BTreeMap<LimitId, LimitWorth> {
    let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
    limits
        .map(|limit| {
            (
                LimitId::configured(limit.policy(), limit.name()),
                limit_worth(limit),
            )
        })
        .collect()
}

pub fn limit_worth(limit: &Limit) -> LimitWorth {
    if limit
        .representative_rule()
        .is_some_and(|rule| !rule.is_enforced())
    {
        LimitWorth::Shadow
    } else if limit
        .key_parts()
        .any(|alternatives| alternatives.iter().any(|name| *name == "ip"))
    {
        LimitWorth::Low
    } else {
        LimitWorth::Full
    }
}

/// The memory of each limit, by its `policy` and `limit` in the metrics.
pub fn memory_by_name(
    mut by_id: BTreeMap<LimitId, LimitMemory>,
    policies: &Policies,
) -> BTreeMap<(String, String), LimitMemory> {
    let mut by_name = BTreeMap::<_, LimitMemory>::new();
    let mut add = |(policy, limit): (&str, &str), memory: LimitMemory| {
        let sum = by_name
            .entry((policy.to_owned(), limit.to_owned()))
            .or_default();
        sum.bytes += memory.bytes;
        sum.evicted += memory.evicted;
        sum.evicted_bytes += memory.evicted_bytes;
    };
    for limit in policies.iter().flat_map(|(_, policy)| policy.limits()) {
        let memory = by_id.remove(&LimitId::configured(limit.policy(), limit.name()));
        add((limit.policy(), limit.name()), memory.unwrap_or_default());
    }
    for (id, memory) in by_id {
        let name = match id {
            LimitId::INLINE => ("", "inline"),
            LimitId::ENVOY => ("(envoy)", "descriptors"),
            LimitId::REDIS => ("(redis)", "throttle"),
            LimitId::DISTINCT_VALUES => ("(statuses)", "distinct"),
            _ => UNKNOWN,
        };
        add(name, memory);
    }
    by_name
}

/// Compares the limits' memory from one eviction to the next.
#[derive(Debug, Default)]
pub(crate) struct EvictedLimits {
    previous: BTreeMap<(String, String), LimitMemory>,
    /// The last eviction of each limit, and the limit that last caused one. Without a known cause, it is the same limit.
    evictions: BTreeMap<String, (Nanos, String)>,
}

impl EvictedLimits {
    pub(crate) fn observe(&mut self, now: Nanos, limits: BTreeMap<(String, String), LimitMemory>) {
        self.evictions
            .retain(|_, (at, _)| now.saturating_sub(*at) < EVICTION_SHOWN_FOR);
        let cause = self.eviction_cause(&limits);
        for (name, memory) in &limits {
            if memory.evicted > self.previous(name).evicted {
                let name = display(name);
                let earlier_cause = self.evictions.get(&name).map(|(_, grown)| grown);
                let grown = cause.as_ref().or(earlier_cause).unwrap_or(&name).clone();
                self.evictions.insert(name, (now, grown));
            }
        }
        self.previous = limits;
    }

    /// The limit that has grown most since the last observation, if that explains at least half of the evicted bytes.
    /// Otherwise the memory went to something else, such as an index, or expired counters hide the growth.
    fn eviction_cause(&self, limits: &BTreeMap<(String, String), LimitMemory>) -> Option<String> {
        let (mut cause, mut most_growth, mut all_evicted) = (None, 0, 0);
        for (name, memory) in limits {
            let before = self.previous(name);
            let evicted = memory.evicted_bytes.saturating_sub(before.evicted_bytes);
            all_evicted += evicted;
            // A flooded limit keeps its size in a full store, so growth includes what was evicted.
            let growth = (memory.bytes + evicted).saturating_sub(before.bytes);
            if growth > most_growth {
                (cause, most_growth) = (Some(name), growth);
            }
        }
        cause
            .filter(|_| most_growth >= all_evicted / 2)
            .map(display)
    }

    fn previous(&self, name: &(String, String)) -> LimitMemory {
        self.previous.get(name).copied().unwrap_or_default()
    }

    /// Some of the limits that have lost counters since `since`, each with the limit that grew.
    pub(crate) fn since(&self, since: Nanos) -> impl Iterator<Item = (&str, &str)> {
        let recent = self
            .evictions
            .iter()
            .filter(move |(_, (at, _))| *at >= since);
        recent
            .map(|(evicted, (_, grown))| (evicted.as_str(), grown.as_str()))
            .take(MAX_LISTED)
    }
}

fn display((policy, limit): &(String, String)) -> String {
    match policy.as_str() {
        "" => format!("the {limit} limits"),
        _ => format!("{policy}/{limit}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(limit: &str, bytes: usize, evicted_bytes: usize) -> ((String, String), LimitMemory) {
        let memory = LimitMemory {
            bytes,
            evicted: evicted_bytes as u64,
            evicted_bytes,
        };
        (("site".to_owned(), limit.to_owned()), memory)
    }

    #[test]
    fn a_flood_remains_the_cause_until_another_limit_grows_or_the_warning_ends() {
        let mut limits = EvictedLimits::default();
        limits.observe(Nanos::ZERO, [memory("ip", 900, 0)].into());
        for (minute, ip_bytes, ip_evicted_bytes, login_bytes, cause) in [
            (1, 700, 200, 200, "site/login"),
            (2, 690, 210, 200, "site/login"),
            (3, 690, 900, 200, "site/ip"),
            (4, 590, 1000, 300, "site/login"),
            (65, 580, 1010, 300, "site/ip"),
        ] {
            let now = Nanos::from_millis(minute * 60_000);
            let ip = memory("ip", ip_bytes, ip_evicted_bytes);
            limits.observe(now, [ip, memory("login", login_bytes, 0)].into());
            let evictions = Vec::from_iter(limits.since(now));
            assert_eq!(evictions, [("site/ip", cause)], "minute {minute}");
        }
    }

    #[test]
    fn a_small_change_of_another_limit_is_not_blamed() {
        for (quota_bytes, grown) in [(2, "site/ip"), (100, "site/quota")] {
            let mut limits = EvictedLimits::default();
            limits.observe(
                Nanos::ZERO,
                [memory("ip", 900, 0), memory("quota", 1, 0)].into(),
            );
            limits.observe(
                Nanos::ZERO,
                [memory("ip", 700, 100), memory("quota", quota_bytes, 0)].into(),
            );
            assert_eq!(
                Vec::from_iter(limits.since(Nanos::ZERO)),
                [("site/ip", grown)]
            );
        }
    }
}
