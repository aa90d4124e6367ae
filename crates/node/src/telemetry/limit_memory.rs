//! Names the limits that hold a node's counter memory, that lose counters, and whose growth causes that.

use std::collections::BTreeMap;

use tollgate_limit::{LimitId, LimitMemory, Nanos, Policies};

/// A warning or a log line lists this many evicted limits.
const MAX_LISTED: usize = 5;
/// The limits of an older release's counters, and those that are no longer configured.
const UNKNOWN: (&str, &str) = ("", "unknown");

/// The memory of each limit, by its `policy` and `limit` in the metrics.
pub(crate) fn memory_by_name(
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
            _ => UNKNOWN,
        };
        add(name, memory);
    }
    by_name
}

/// Compares the limits' memory from one eviction to the next.
#[derive(Debug, Default)]
pub(super) struct EvictedLimits {
    previous: BTreeMap<(String, String), LimitMemory>,
    /// The last eviction of each limit, and the limit that had grown most by then.
    evictions: BTreeMap<String, (Nanos, String)>,
}

impl EvictedLimits {
    pub(super) fn observe(&mut self, now: Nanos, limits: BTreeMap<(String, String), LimitMemory>) {
        let previous = |name| self.previous.get(name).copied().unwrap_or_default();
        let grown = limits.iter().max_by_key(|(name, memory)| {
            let before = previous(*name);
            // A flooded limit keeps its size, so it is the cause unless another has taken most of what it lost.
            let lost = memory.evicted_bytes.saturating_sub(before.evicted_bytes);
            let growth = memory.bytes.saturating_sub(before.bytes);
            (growth + lost / 2, memory.bytes)
        });
        let grown = grown.map(|(name, _)| display(name)).unwrap_or_default();
        for (name, memory) in &limits {
            if memory.evicted > previous(name).evicted {
                self.evictions.insert(display(name), (now, grown.clone()));
            }
        }
        self.previous = limits;
    }

    /// Some of the limits that have lost counters since `since`, each with the limit that grew.
    pub(super) fn since(&self, since: Nanos) -> impl Iterator<Item = (&str, &str)> {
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

    #[test]
    fn a_small_change_of_another_limit_is_not_blamed() {
        let memory = |limit: &str, bytes, evicted_bytes| {
            let mut memory = LimitMemory::default();
            memory.bytes = bytes;
            memory.evicted_bytes = evicted_bytes;
            memory.evicted = evicted_bytes as u64;
            (("site".to_owned(), limit.to_owned()), memory)
        };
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
