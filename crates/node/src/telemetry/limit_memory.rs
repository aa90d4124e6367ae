//! Names the limits that hold a node's counter memory, that lose counters, and whose growth causes that.

use std::collections::BTreeMap;

use tollgate_limit::{LimitId, LimitMemory, Nanos, Policies, Store};

/// A warning or a log line lists this many evicted limits.
const MAX_LISTED: usize = 5;
/// The limits of an older release's counters, and those that are no longer configured.
const UNKNOWN: (&str, &str) = ("", "unknown");

/// The memory of each limit, by its `policy` and `limit` in the metrics.
pub(crate) fn memory_by_name(
    store: &Store,
    policies: &Policies,
) -> BTreeMap<(String, String), LimitMemory> {
    let mut by_id = store.memory_by_limit();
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
        // A flooded limit keeps its size in a full store, so growth includes what was evicted.
        let added = |memory: &LimitMemory| memory.bytes + memory.evicted_bytes;
        let grown = limits.iter().max_by_key(|(name, memory)| {
            (
                added(memory).saturating_sub(added(&previous(*name))),
                memory.bytes,
            )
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
