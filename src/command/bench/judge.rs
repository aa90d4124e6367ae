//! Compares what a cluster admitted with what an exact limiter would have.
//!
//! Each counter is judged alone. The exact limiter gets the checks that the counter had to decide:
//! those that the cluster admitted, and those that this limit refused. So one limit's excess never
//! counts against another. A counter fails if it admitted too much (an *excess*), or too little (a
//! *shortfall*).

use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
};

use serde::Serialize;
use tollgate_limit::{Algorithm, KeyHash, Nanos};
use tollgate_logs::backtest::{ExactLimiter, SelectedLimit};
use tollgate_store::MIN_REPLICATED_WINDOW;

use super::{clients::Client, failover::Response};

/// A crash can also lose this much time's admissions: one step of replication, and its transit.
const REPLICATION_LAG: Nanos = Nanos::from_millis(100);
/// The time in which an owner and its standby notice that both are deciding.
const TWO_OWNERS: Nanos = Nanos::from_millis(2_000);
/// Decisions without the owner belong to one failover unless they are this far apart.
const FAILOVER_GAP: Nanos = Nanos::from_millis(1_000);

#[derive(Debug, Default)]
pub(super) struct Judge {
    counters: BTreeMap<(String, KeyHash), Counter>,
    /// The ids that [`Decider`] refers to.
    nodes: Vec<String>,
}

/// The sums of a limit's counters, in units.
#[derive(Debug, Default, Serialize)]
pub(super) struct LimitVerdict {
    pub(super) name: String,
    pub(super) exact: u64,
    pub(super) admitted: u64,
    /// The admitted units that were marked.
    pub(super) degraded: u64,
    pub(super) unmarked_excess: u64,
    pub(super) bound: u64,
    /// The units that were refused although their keys were within the limit.
    pub(super) shortfall: u64,
    pub(super) shortfall_bound: u64,
    /// The counters that got enough checks to exceed their bound.
    pub(super) keys_tested: u64,
    pub(super) keys_over_bound: u64,
    pub(super) keys_over_shortfall_bound: u64,
}

/// What is known of the whole run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) length: Nanos,
    pub(super) slowest: Nanos,
    pub(super) has_fault: bool,
}

#[derive(Debug)]
struct Counter {
    selected: SelectedLimit,
    checks: Vec<Check>,
    /// The earliest time at which, by the cluster's own clocks, a charge has expired.
    first_expiry: Nanos,
    /// The attempts that got no response, each of which may have been charged.
    lost_attempts: u64,
    /// Whether another limit refused a check that this one had charged.
    has_rollbacks: bool,
}

#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct Check {
    unix: Nanos,
    is_admitted: bool,
    is_degraded: bool,
    /// Whether this refusal is right even within the limit, as that of a ban, a fair share or a fallback is.
    is_excused: bool,
    decider: Decider,
}

#[derive(Clone, Copy, Debug)]
enum Decider {
    Owner(usize),
    Standby(usize),
    Fallback,
    /// The entry node, from its cache of refusals or on credit.
    EntryNode,
}

impl Judge {
    /// Records the response to a check, which was sent `lost_attempts` times before without one.
    pub(super) fn record(
        &mut self,
        client: &Client,
        unix: Nanos,
        response: &Response,
        lost_attempts: u64,
    ) {
        // A response gives only one reason, so with several refusals any of them may be a ban.
        let refusals = response
            .limits
            .iter()
            .filter(|limit| !limit.allowed && !limit.shadow);
        let is_excused = refusals.count() > 1
            || matches!(response.reason.as_deref(), Some("banned" | "set_aside"));
        for selected in &client.limits {
            let name = selected.limit.name();
            let own = response.limits.iter().find(|limit| limit.name == name);
            let decider = match own.map(|limit| (limit.decided_by.as_str(), &limit.node)) {
                Some(("owner", node)) => Decider::Owner(self.index_of(node)),
                Some(("standby", node)) => Decider::Standby(self.index_of(node)),
                Some(("fallback", _)) => Decider::Fallback,
                _ => Decider::EntryNode,
            };
            let counter = self.counters.entry((name.to_owned(), selected.key));
            let counter = counter.or_insert_with(|| Counter {
                selected: selected.clone(),
                checks: Vec::new(),
                first_expiry: Nanos::MAX,
                lost_attempts: 0,
                has_rollbacks: false,
            });
            counter.lost_attempts += lost_attempts;
            if !response.allowed && own.is_none_or(|limit| limit.allowed) {
                counter.has_rollbacks = true;
                continue;
            }
            counter.checks.push(Check {
                unix,
                is_admitted: response.allowed,
                is_degraded: own.is_some_and(|limit| limit.degraded),
                is_excused: !response.allowed
                    && (is_excused || matches!(decider, Decider::Fallback)),
                decider,
            });
            if let Some(limit) = own.filter(|limit| response.allowed && limit.reset_after_ms > 0) {
                let expiry = unix.saturating_add(Nanos::from_millis(limit.reset_after_ms));
                counter.first_expiry = counter.first_expiry.min(expiry);
            }
        }
    }

    pub(super) fn finish(self, run: Run) -> Vec<LimitVerdict> {
        let limiter = ExactLimiter::default();
        let unexcused_limiter = ExactLimiter::default();
        let mut limits = BTreeMap::<String, LimitVerdict>::new();
        for ((name, _), mut counter) in self.counters {
            counter.checks.sort_by_key(|check| check.unix);
            let selected = slice::from_ref(&counter.selected);
            let exact = counter.units(|check| limiter.admits(check.unix, selected));
            let admitted = counter.units(|check| check.is_admitted);
            let degraded = counter.units(|check| check.is_admitted && check.is_degraded);
            let excess = match counter.has_ceiling() {
                true => counter.excess_in_fullest_window(run),
                false => (admitted - degraded).saturating_sub(exact),
            };
            let bound = counter.bound(exact, run);
            let shortfall = counter.shortfall(&unexcused_limiter, run);
            let shortfall_bound = counter.shortfall_bound(exact, run);
            let sum = limits.entry(name.clone()).or_default();
            sum.name = name;
            sum.exact = sum.exact.saturating_add(exact);
            sum.admitted = sum.admitted.saturating_add(admitted);
            sum.degraded = sum.degraded.saturating_add(degraded);
            sum.unmarked_excess = sum.unmarked_excess.saturating_add(excess);
            sum.bound = sum.bound.saturating_add(bound);
            sum.shortfall = sum.shortfall.saturating_add(shortfall);
            sum.shortfall_bound = sum.shortfall_bound.saturating_add(shortfall_bound);
            sum.keys_over_shortfall_bound += u64::from(shortfall > shortfall_bound);
            sum.keys_tested += u64::from(counter.units(|_| true) > exact.saturating_add(bound));
            sum.keys_over_bound += u64::from(excess > bound);
        }
        limits.into_values().collect()
    }

    fn index_of(&mut self, node: &str) -> usize {
        self.nodes
            .iter()
            .position(|known| known == node)
            .unwrap_or_else(|| {
                self.nodes.push(node.to_owned());
                self.nodes.len() - 1
            })
    }
}

impl Counter {
    /// The unmarked excess that docs/guide/guarantees.md allows, and that timing can explain.
    fn bound(&self, exact: u64, run: Run) -> u64 {
        let terms = [
            self.lost_in_crashes(),
            self.two_owners(),
            self.tolerance(exact, run),
            if self.has_ceiling() {
                0
            } else {
                self.timing(run)
            },
        ];
        terms.into_iter().fold(0, u64::saturating_add)
    }

    /// Whether no interval of one window may hold more than the limit.
    const fn has_ceiling(&self) -> bool {
        match self.selected.rule.algorithm {
            Algorithm::SlidingWindow(window) => !window.is_classic(),
            Algorithm::SlidingLog(_) => true,
            Algorithm::FixedWindow(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_)
            | Algorithm::Concurrency(_) => false,
        }
    }

    /// The unmarked units above the limit among the checks that were certainly decided within one window.
    fn excess_in_fullest_window(&self, run: Run) -> u64 {
        let rule = &self.selected.rule;
        let span = rule.window().span().saturating_sub(run.slowest);
        let unmarked = self
            .checks
            .iter()
            .filter(|check| check.is_admitted && !check.is_degraded);
        let times = Vec::from_iter(unmarked.map(|check| check.unix));
        let within = times.iter().enumerate().map(|(index, first)| {
            times[index..].partition_point(|unix| unix.saturating_sub(*first) < span) as u64
        });
        let most = within
            .max()
            .unwrap_or(0)
            .saturating_mul(self.selected.cost.units());
        most.saturating_sub(rule.open_capacity())
    }

    /// The most that the cluster was ever behind `limiter`. The final totals could hide that behind a later excess.
    fn shortfall(&self, limiter: &ExactLimiter, run: Run) -> u64 {
        let selected = slice::from_ref(&self.selected);
        let admissions = self.checks.iter().filter(|check| check.is_admitted);
        let admitted_at = Vec::from_iter(admissions.map(|check| check.unix));
        let due = self
            .checks
            .iter()
            .filter(|check| !check.is_excused && limiter.admits(check.unix, selected));
        let behind = due.enumerate().map(|(index, check)| {
            // A check that was sent later may have overtaken this one.
            let decided_by = check.unix.saturating_add(run.slowest);
            let admitted = admitted_at.partition_point(|unix| *unix <= decided_by);
            (index + 1).saturating_sub(admitted) as u64
        });
        behind
            .max()
            .unwrap_or(0)
            .saturating_mul(self.selected.cost.units())
    }

    /// The shortfall that checks which count twice, rollbacks and timing can explain.
    fn shortfall_bound(&self, exact: u64, run: Run) -> u64 {
        // The owner may have charged the checks that were on their way when it failed.
        let in_flight = self.peak(REPLICATION_LAG);
        let in_doubt = failovers(&self.checks) + u64::from(self.has_rollbacks);
        let terms = [
            self.lost_attempts
                .saturating_mul(self.selected.cost.units()),
            in_flight.saturating_mul(in_doubt),
            self.tolerance(exact, run),
            self.timing(run),
        ];
        terms.into_iter().fold(0, u64::saturating_add)
    }

    fn tolerance(&self, exact: u64, run: Run) -> u64 {
        self.selected.limit.tolerance().map_or(0, |share| {
            // A fault can lose the credit that was in use.
            let at_risk = if run.has_fault {
                self.selected.rule.capacity()
            } else {
                0
            };
            share.floor_of(exact.saturating_add(at_risk))
        })
    }

    /// A client cannot see a crash, so each further node that decided the key counts as one, or each failover if
    /// there were more of those.
    fn lost_in_crashes(&self) -> u64 {
        let deciders =
            BTreeSet::from_iter(self.checks.iter().filter_map(|check| match check.decider {
                Decider::Owner(node) | Decider::Standby(node) => Some(node),
                Decider::Fallback | Decider::EntryNode => None,
            }));
        let rule = &self.selected.rule;
        let each = match rule.window().span() < MIN_REPLICATED_WINDOW {
            true => rule.capacity(),
            false => (rule.capacity() / 32)
                .max(1)
                .saturating_add(self.peak(REPLICATION_LAG)),
        };
        let further_nodes = deciders.len().saturating_sub(1) as u64;
        // What a crash loses can become an unmarked excess only by a later unmarked admission.
        let is_unmarked = |check: &Check| check.is_admitted && !check.is_degraded;
        let end = self
            .checks
            .iter()
            .rposition(is_unmarked)
            .map_or(0, |last| last + 1);
        each.saturating_mul(further_nodes.max(failovers(&self.checks[..end])))
    }

    /// What a standby admitted unmarked while the owner turned out to be running.
    fn two_owners(&self) -> u64 {
        self.units(|check| {
            let Decider::Standby(standby) = check.decider else {
                return false;
            };
            let later =
                &self.checks[self.checks.partition_point(|other| other.unix < check.unix)..];
            let mut soon = later
                .iter()
                .take_while(|other| other.unix.saturating_sub(check.unix) <= TWO_OWNERS);
            check.is_admitted
                && !check.is_degraded
                && soon
                    .any(|other| matches!(other.decider, Decider::Owner(node) if node != standby))
        })
    }

    /// If charges expire during the run, the result depends on the time of each decision, which a
    /// client knows only roughly, and on where the owner's slices begin.
    fn timing(&self, run: Run) -> u64 {
        let rule = &self.selected.rule;
        let slices = match rule.algorithm {
            Algorithm::SlidingWindow(window) => Some(u64::from(window.slices)),
            Algorithm::SlidingLog(_)
            | Algorithm::FixedWindow(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_)
            | Algorithm::Concurrency(_) => None,
        };
        let slice = slices.and_then(|slices| rule.window().span().as_nanos().checked_div(slices));
        let margin =
            Nanos::new(slice.unwrap_or(0) + run.length.as_nanos() / 20).saturating_add(run.slowest);
        let end = self.checks.last().map_or(Nanos::ZERO, |check| check.unix);
        match self.first_expiry <= end.saturating_add(margin) {
            true => self.peak(margin),
            false => 0,
        }
    }

    /// The most units that were asked for in any interval of this length.
    fn peak(&self, span: Nanos) -> u64 {
        let within = self.checks.iter().enumerate().map(|(index, first)| {
            let end = first.unix.saturating_add(span);
            self.checks[index..].partition_point(|check| check.unix <= end) as u64
        });
        within
            .max()
            .unwrap_or(0)
            .saturating_mul(self.selected.cost.units())
    }

    fn units(&self, mut select: impl FnMut(&Check) -> bool) -> u64 {
        let count = self.checks.iter().filter(|check| select(check)).count() as u64;
        count.saturating_mul(self.selected.cost.units())
    }
}

/// How often a standby or a fallback began to decide the key.
fn failovers(checks: &[Check]) -> u64 {
    let without_owner = checks
        .iter()
        .filter(|check| matches!(check.decider, Decider::Standby(_) | Decider::Fallback));
    let times = Vec::from_iter(without_owner.map(|check| check.unix));
    let failovers = times.chunk_by(|earlier, later| later.saturating_sub(*earlier) < FAILOVER_GAP);
    failovers.count() as u64
}

#[cfg(test)]
mod tests;
