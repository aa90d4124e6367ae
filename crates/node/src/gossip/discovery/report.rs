//! Tells the operator about problems with the *seeds* (configured addresses or DNS names), in the log and the status.
//!
//! A node that cannot join through a seed counts separately from the nodes there, which must never go unnoticed.
//! The facts come from the [`Joiner`], which dials the seeds and decides when this node has finished joining.

use std::{collections::BTreeSet, net::SocketAddr};

use tollgate_limit::Nanos;

use super::{Joiner, KnownMembers, list, seed_addresses::name_of};

/// The operator is warned of a seed address that has never been a member and has been silent for this long.
const ADDRESS_GRACE: Nanos = Nanos::from_millis(8_000);
/// The same if a seed is a DNS name, whose answers may be stale for a while.
const DNS_GRACE: Nanos = Nanos::from_millis(60_000);

/// What discovery has found out, for the code that serves checks and for the `status` output.
#[derive(Debug, Default)]
pub(crate) struct DiscoveryReport {
    /// The addresses that have left the seeds' DNS answers.
    pub(crate) delisted: BTreeSet<SocketAddr>,
    /// Whether this node cannot finish joining, because its seeds reject it or another process has its id.
    pub(crate) is_refused: bool,
    /// Whether this node is alone and a seed refuses it. This can also be true after it has finished joining.
    pub(crate) is_alone_and_refused: bool,
    pub(crate) warnings: Vec<String>,
}

impl Joiner {
    pub(super) fn report(&self, now: Nanos, known: &KnownMembers) -> DiscoveryReport {
        let refusal = self.refusal_warning();
        let unreached = self.unreached_warning(now, known);
        DiscoveryReport {
            delisted: self.seed_addresses.delisted(),
            is_refused: self.is_refused(),
            is_alone_and_refused: known.is_alone() && refusal.is_some(),
            warnings: refusal.into_iter().chain(unreached).collect(),
        }
    }

    /// Says who refuses this node, with advice for one of them. A duplicate node id is explained first.
    fn refusal_warning(&self) -> Option<String> {
        let (seeds, is_refused) = (self.seed_addresses.addresses(), self.is_refused());
        let mut refusals: Vec<_> = self.attempts.refusals().collect();
        // A refusal by an address that is no seed, such as a former member's, matters only if it blocks the join.
        refusals.retain(|(address, _)| is_refused || seeds.contains(address));
        refusals.sort_by_key(|(address, error)| error.duplicate_at(*address).is_none());
        let (address, error) = refusals.first()?;
        let advice = error.advice(*address);
        let refusing = list(refusals.iter().map(|(address, _)| address));
        Some(if is_refused {
            format!("this node is refused by its seeds and stays out of the cluster; {advice}")
        } else {
            format!("seeds that count separately from this node: {refusing}; {advice}")
        })
    }

    /// Says why seeds have not been reached: DNS may be out of date, they do not respond, or their lookup fails.
    fn unreached_warning(&self, now: Nanos, known: &KnownMembers) -> Option<String> {
        let silent = self.silent_seeds(now, known);
        let failed_lookups = list(self.seed_addresses.failures().iter());
        let awaits_fresh_dns = self.dns_wait.is_some();
        if awaits_fresh_dns && !self.is_refused() {
            let mut cause = self.errors();
            if cause.is_empty() {
                cause.push_str("its seeds list no other node");
            }
            Some(format!(
                "this node has met no running member and waits for a fresh DNS answer ({cause}); \
                 if this lasts longer than dns_ttl, check DNS, UDP and the listed nodes; it starts \
                 alone after five minutes"
            ))
        } else if !silent.is_empty() {
            Some(format!(
                "seeds that have never responded: {silent}; nodes that run there count separately, \
                 so check UDP between the nodes, or remove these seeds"
            ))
        } else if known.is_alone() && !self.is_refused() && !failed_lookups.is_empty() {
            Some(format!(
                "this node is alone and cannot look up its seeds ({failed_lookups}); check their names and DNS"
            ))
        } else {
            None
        }
    }

    /// Lists the seed addresses that have never been members, and have been silent for their grace period.
    fn silent_seeds(&self, now: Nanos, known: &KnownMembers) -> String {
        let grace = match self.seed_addresses.has_names() {
            true => DNS_GRACE.saturating_add(self.dns_ttl.unwrap_or_default()),
            false => ADDRESS_GRACE,
        };
        let never_members = &self.seed_addresses.addresses() - &known.addresses;
        let silent = self.attempts.silences().filter(|(address, since)| {
            never_members.contains(address) && now.saturating_sub(*since) >= grace
        });
        list(silent.map(|(address, _)| address))
    }

    /// Logs that this node is still alone after joining, or that another process has its id.
    pub(super) fn log_problems(&mut self, now: Nanos, known: &KnownMembers) {
        if known.is_alone() && self.is_done() && !self.seed_addresses.seeds().is_empty() {
            let errors = self.errors();
            if !errors.is_empty() && self.alone_log.try_acquire(now) {
                tracing::warn!(
                    seeds = self.seed_names(),
                    errors,
                    "this node is alone: it finds none of its seeds"
                );
            }
        }
        if self.has_duplicate() {
            self.log_refusal(now);
        }
    }

    pub(super) fn log_starting_alone(&mut self, now: Nanos) {
        if !self.seed_addresses.seeds().is_empty() && self.alone_log.try_acquire(now) {
            tracing::warn!(
                seeds = self.seed_names(),
                errors = self.errors(),
                "no seed answered within the join timeout: this node goes on alone"
            );
        }
    }

    pub(super) fn log_refusal(&mut self, now: Nanos) {
        if let Some((address, error)) = self.attempts.refusals().next()
            && self.refusal_log.try_acquire(now)
        {
            tracing::error!(
                %address,
                reason = %error,
                refusing = self.attempts.refusals().count(),
                compare = error.settings_to_compare(),
                "this node is refused by its seeds and stays out of the cluster"
            );
        }
    }

    fn seed_names(&self) -> String {
        list(self.seed_addresses.seeds().iter().map(name_of))
    }

    fn errors(&self) -> String {
        let failed_lookups = self.seed_addresses.failures().iter().cloned();
        list(failed_lookups.chain(self.attempts.errors()))
    }
}
