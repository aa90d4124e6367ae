//! Tells the operator about problems with the seeds, in the status and the log.
//!
//! If a node cannot join the nodes behind a seed, both sides keep their own counters for the same keys. That must never
//! go unnoticed. Such a seed is either *silent*, which may be temporary, or it *refuses* this node, for example because
//! its secret differs. The facts come from [`Rounds`], which looks up and dials the seeds, and from [`JoinProgress`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::SocketAddr,
};

use tollgate_limit::{Nanos, NodeId};
use tollgate_telemetry::LogThrottle;

use super::{JoinProgress, KnownMembers, dns_delisting::name_of, rounds::Rounds};
use crate::gossip::list_transfer::FetchError;

/// The operator is warned of a seed address that has never been a member and has been silent for this long.
const ADDRESS_GRACE: Nanos = Nanos::from_millis(8_000);
/// The same if a seed is a DNS name, whose answers may be stale for a while.
const DNS_GRACE: Nanos = Nanos::from_millis(60_000);
/// How many items [`list`] names; it counts the others.
const NAMED: usize = 4;

/// What discovery has found out, for the code that serves checks and for the `status` output.
#[derive(Debug, Default)]
pub(crate) struct DiscoverySnapshot {
    /// By seed: its addresses. Empty before the first round has ended.
    pub(crate) answers: Vec<BTreeSet<SocketAddr>>,
    /// The node that responded at each dialled address.
    pub(crate) responders: BTreeMap<SocketAddr, NodeId>,
    /// The dialled addresses that have never been members, and have not responded within their grace period.
    pub(crate) never_responded: BTreeSet<SocketAddr>,
    /// The addresses that have left the seeds' DNS answers. A down member at such an address was removed on purpose.
    delisted: BTreeSet<SocketAddr>,
    /// In a cluster of more nodes than this, the DNS answers may be partial, and `delisted` means nothing.
    dns_complete_up_to: usize,
    /// Whether this node cannot finish joining, because its seeds refuse it or another process has its id.
    pub(crate) is_refused: bool,
    /// Whether this node is alone and a seed refuses it. This can also be true after it has finished joining.
    pub(crate) is_alone_and_refused: bool,
    pub(crate) warnings: Vec<String>,
}

impl DiscoverySnapshot {
    /// Whether `address` has left DNS answers that have room for a cluster of this size.
    pub(crate) fn is_delisted(&self, address: &SocketAddr, cluster_size: usize) -> bool {
        cluster_size <= self.dns_complete_up_to && self.delisted.contains(address)
    }

    pub(super) fn new(
        now: Nanos,
        rounds: &Rounds,
        join: &JoinProgress,
        known: &KnownMembers,
    ) -> Self {
        let is_join_blocked = join.has_duplicate() || join.is_refused(&rounds.attempts);
        let refusal = if is_join_blocked {
            blocked_join_warning(rounds)
        } else {
            separate_cluster_warning(rounds)
        };
        // At most one warning is about seeds that were not reached. The DNS wait and a failed lookup only explain
        // why this node has found no cluster, so they are left out if a blocked join already explains that.
        let mut never_responded = never_responded(now, rounds, known);
        let unreached = if !is_join_blocked && join.awaits_fresh_dns() {
            never_responded.clear();
            Some(dns_wait_warning(rounds))
        } else if !is_join_blocked && known.is_alone() && never_responded.is_empty() {
            failed_lookup_warning(rounds)
        } else {
            None
        };
        Self {
            answers: rounds.seeds.answers().to_vec(),
            responders: rounds.attempts.responders(),
            never_responded,
            delisted: rounds.seeds.delisted(),
            dns_complete_up_to: rounds.seeds.complete_up_to(),
            is_refused: is_join_blocked,
            is_alone_and_refused: known.is_alone() && refusal.is_some(),
            warnings: refusal.into_iter().chain(unreached).collect(),
        }
    }
}

fn blocked_join_warning(rounds: &Rounds) -> Option<String> {
    let refusals = duplicates_first(rounds.attempts.refusals());
    let (address, error) = refusals.first()?;
    let advice = error.advice(*address);
    Some(format!(
        "this node is refused by its seeds and stays out of the cluster; {advice}"
    ))
}

/// For refusals that do not block the join. Ignores addresses that are not seeds, such as a former member's.
fn separate_cluster_warning(rounds: &Rounds) -> Option<String> {
    let seeds = rounds.seeds.addresses();
    let all_refusals = rounds.attempts.refusals();
    let refusals = duplicates_first(all_refusals.filter(|(address, _)| seeds.contains(address)));
    let (address, error) = refusals.first()?;
    let advice = error.advice(*address);
    let refusing = list(refusals.iter().map(|(address, _)| address));
    Some(format!(
        "seeds that count separately from this node: {refusing}; {advice}"
    ))
}

/// A warning gives advice only for its first refusal, and a duplicate node id matters most.
fn duplicates_first<'a>(
    refusals: impl Iterator<Item = (SocketAddr, &'a FetchError)>,
) -> Vec<(SocketAddr, &'a FetchError)> {
    let (mut duplicates, others): (Vec<_>, Vec<_>) =
        refusals.partition(|(address, error)| error.duplicate_at(*address).is_some());
    duplicates.extend(others);
    duplicates
}

fn dns_wait_warning(rounds: &Rounds) -> String {
    let cause = errors(rounds).unwrap_or_else(|| "its seeds list no other node".to_owned());
    format!(
        "this node has met no running member and waits for a fresh DNS answer ({cause}); \
         it starts alone after 30 s, or with dns_ttl after five minutes at most; if this lasts \
         longer than dns_ttl, check DNS, UDP and the listed nodes. The seeds' names must list nodes that are not ready yet"
    )
}

fn never_responded(now: Nanos, rounds: &Rounds, known: &KnownMembers) -> BTreeSet<SocketAddr> {
    let grace = if rounds.seeds.has_names() {
        DNS_GRACE.saturating_add(rounds.seeds.dns_ttl().unwrap_or_default())
    } else {
        ADDRESS_GRACE
    };
    let never_members = &rounds.seeds.addresses() - &known.addresses_ever_known;
    let silences = rounds.attempts.silences();
    let silent = silences.filter(|(address, since)| {
        never_members.contains(address) && now.saturating_sub(*since) >= grace
    });
    silent.map(|(address, _)| address).collect()
}

fn failed_lookup_warning(rounds: &Rounds) -> Option<String> {
    let failures = list_if_any(rounds.seeds.failed_lookups().iter())?;
    Some(format!(
        "this node is alone and cannot look up its seeds ({failures}); check their names and DNS"
    ))
}

/// Logs that this node is alone, and that it is refused, each at most once a minute.
#[derive(Debug, Default)]
pub(super) struct DiscoveryLog {
    alone: LogThrottle,
    refused: LogThrottle,
}

impl DiscoveryLog {
    /// The search has timed out without a response.
    pub(super) fn starting_alone(&mut self, now: Nanos, rounds: &Rounds) {
        if !rounds.seeds.is_empty() && self.alone.try_acquire(now) {
            tracing::warn!(
                seeds = seed_names(rounds),
                errors = errors(rounds).unwrap_or_default(),
                "no seed answered within the join timeout: this node goes on alone; unless it is \
                 the cluster's first node, check its seeds and that UDP passes"
            );
        }
    }

    /// This node has finished joining, and another round has found no peer.
    pub(super) fn still_alone(&mut self, now: Nanos, rounds: &Rounds) {
        if !rounds.seeds.is_empty()
            && let Some(errors) = errors(rounds)
            && self.alone.try_acquire(now)
        {
            tracing::warn!(
                seeds = seed_names(rounds),
                errors,
                "this node is alone: it finds none of its seeds; it counts independently, so \
                 check its seeds and that UDP passes"
            );
        }
    }

    pub(super) fn refused(&mut self, now: Nanos, rounds: &Rounds) {
        if let Some((address, error)) = rounds.attempts.refusals().next()
            && self.refused.try_acquire(now)
        {
            tracing::error!(
                %address,
                reason = %error,
                refusing = rounds.attempts.refusals().count(),
                compare = error.settings_to_compare(),
                "this node is refused by its seeds and stays out of the cluster; correct what \
                 `compare` names, and restart it"
            );
        }
    }
}

fn seed_names(rounds: &Rounds) -> String {
    list(rounds.seeds.configured().iter().map(name_of))
}

/// The errors of the latest lookups and dials.
fn errors(rounds: &Rounds) -> Option<String> {
    let failed_lookups = rounds.seeds.failed_lookups().iter().cloned();
    list_if_any(failed_lookups.chain(rounds.attempts.errors()))
}

fn list_if_any(items: impl Iterator<Item = impl Display>) -> Option<String> {
    let text = list(items);
    (!text.is_empty()).then_some(text)
}

/// Formats items for a warning. A long list is cut, as in "n1, n2, n3, n4 and 2 more".
pub(crate) fn list(mut items: impl Iterator<Item = impl Display>) -> String {
    let named: Vec<_> = items
        .by_ref()
        .take(NAMED)
        .map(|item| item.to_string())
        .collect();
    match items.count() {
        0 => named.join(", "),
        others => format!("{} and {others} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::list;

    #[test]
    fn a_long_list_is_truncated() {
        let all = (1..7_u16).map(|number| format!("n{number}"));
        assert_eq!(list(all), "n1, n2, n3, n4 and 2 more");
        assert_eq!(list(std::iter::empty::<u8>()), "");
    }
}
