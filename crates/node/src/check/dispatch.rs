//! The remote stages of a check: sends its limits to the peers that decide them, and collects their verdicts.
//!
//! The limits that one peer decides are a *group*, and all groups are sent at once. A group goes to its owner if that
//! is reachable, and else to its *standby*, the node with the replica. If neither can decide, the `fallback` setting of
//! each limit does. The [`Forwarder`] handles one group, including its retries.

use std::{future::Future, sync::Arc};

use futures_util::future::join_all;
use smallvec::SmallVec;
use tollgate_cluster::Indices;
use tollgate_limit::Decision;
use tollgate_wire::peer::Route;
use tracing::error;

use super::{
    Checked,
    finish::Finisher,
    forward::{Forward, Forwarder},
    local::{self, FallbackDecider, Replica},
    negative_cache::Probe,
    routing::{CheckPlan, FailoverPlan, RemoteGroup, RoutedGroup, RoutedGroups},
    state::{Finality, GroupOutcome, RunningCheck},
};
use crate::{clock::Clock as _, link::SentRequest, routes::Routes};

#[derive(Debug)]
pub(super) struct Dispatcher {
    pub(super) forwarder: Forwarder,
    pub(super) fallback: FallbackDecider,
    pub(super) finisher: Finisher,
}

/// A group whose first request has been sent.
struct SentGroup {
    limits: Indices,
    forward: Forward,
    request: SentRequest,
}

type SentGroups = SmallVec<[SentGroup; 1]>;

impl Dispatcher {
    /// Decides the remote limits of `plan`, and finishes the check.
    ///
    /// A `probe` means that other checks of the key wait for this one's response. Dropping it wakes them.
    pub(super) fn dispatch<'a>(
        self: &Arc<Self>,
        routes: &'a Routes,
        plan: &CheckPlan<'a>,
        mut check: RunningCheck,
        probe: Option<Probe>,
    ) -> Checked {
        let now = check.params.now;
        let routed = self.route_or_decide(routes, plan, &mut check);
        if check.is_refused() {
            return Checked::Now(self.finisher.finish(now, check));
        }
        let sent = self.send_all(&mut check, routed);
        if sent.is_empty() {
            return Checked::Now(self.finisher.finish(now, check));
        }
        // A single limit never needs a rollback, so it does not matter if the caller drops this future.
        if check.applied.len() == 1 {
            return Checked::Later(Box::pin(self.gather(check, sent, probe)));
        }
        self.gather_in_task(check, sent, probe)
    }

    /// Chooses a peer for each group. Limits that no peer can take are decided on this node.
    fn route_or_decide<'a>(
        &self,
        routes: &'a Routes,
        plan: &CheckPlan<'a>,
        check: &mut RunningCheck,
    ) -> RoutedGroups<'a> {
        let mut routed = RoutedGroups::new();
        for group in plan.remote() {
            if check.is_refused() {
                break;
            }
            match group.owner {
                Some(link) if link.is_usable() => routed.push(RoutedGroup {
                    link,
                    route: Route::Owner,
                    limits: Indices::from_slice(group.limits),
                }),
                Some(_) | None => routed.extend(self.route_to_standbys(routes, check, &group)),
            }
        }
        routed
    }

    /// Fails over from an unreachable owner. Returns the limits whose standby is a peer, and decides the others.
    fn route_to_standbys<'a>(
        &self,
        routes: &'a Routes,
        check: &mut RunningCheck,
        group: &RemoteGroup<'_, '_>,
    ) -> RoutedGroups<'a> {
        let (local, now) = (&self.forwarder.local, check.params.now);
        let mut failover = FailoverPlan::new(routes, check, group);
        if !failover.local.is_empty() {
            let asks = check.asks(&failover.local);
            let group = check.params.group(&asks, Finality::Final);
            match local::decide_as_standby(local, now, routes, group, Replica::MayBeCurrent) {
                GroupOutcome::Undecided => failover.without_standby.append(&mut failover.local),
                outcome @ (GroupOutcome::Decided { .. } | GroupOutcome::Split(_)) => {
                    self.fallback
                        .record_or_decide(now, check, &failover.local, outcome);
                }
            }
        }
        if !failover.without_standby.is_empty() && !check.is_refused() {
            self.fallback.decide(now, check, &failover.without_standby);
        }
        failover.remote
    }

    /// Sends the first request of each group. A group that cannot be sent falls back.
    fn send_all(&self, check: &mut RunningCheck, routed: RoutedGroups<'_>) -> SentGroups {
        let params = check.params;
        // With several groups, each charge is provisional: the refusal of another group would roll it back.
        let finality = match routed.len() > 1 {
            true => Finality::Provisional,
            false => Finality::Final,
        };
        let mut sent = SentGroups::new();
        for group in routed {
            let forward = Forward {
                params,
                link: Arc::clone(group.link),
                route: group.route,
                asks: check.asks(&group.limits),
                finality,
            };
            match self.forwarder.send(params.now, &forward, None) {
                Some(request) => sent.push(SentGroup {
                    limits: group.limits,
                    forward,
                    request,
                }),
                None => self.fallback.decide(params.now, check, &group.limits),
            }
        }
        sent
    }

    /// Runs [`gather`](Self::gather) in a task, because one limit's refusal must roll back the charges of the others
    /// even if the caller drops its future.
    fn gather_in_task(
        self: &Arc<Self>,
        mut check: RunningCheck,
        sent: SentGroups,
        probe: Option<Probe>,
    ) -> Checked {
        let groups = sent.iter().map(|group| &group.limits);
        let sent_limits: Indices = groups.flatten().copied().collect();
        let task = tokio::spawn(self.gather(check.clone(), sent, probe));
        let this = Arc::clone(self);
        Checked::Later(Box::pin(async move {
            task.await.unwrap_or_else(|error| {
                error!(%error, "the task of a forwarded check failed");
                let now = this.forwarder.local.clock.now();
                this.fallback.decide(now, &mut check, &sent_limits);
                this.finisher.finish(now, check)
            })
        }))
    }

    /// Waits for all groups, and finishes the check. Not an `async fn`, whose future would hold its arguments twice.
    fn gather(
        self: &Arc<Self>,
        mut check: RunningCheck,
        mut sent: SentGroups,
        probe: Option<Probe>,
    ) -> impl Future<Output = Decision> + use<> {
        let this = Arc::clone(self);
        async move {
            let forwarder = &this.forwarder;
            let outcomes: SmallVec<[GroupOutcome; 1]> = match sent.as_mut_slice() {
                // `join_all` would allocate.
                [only] => [forwarder
                    .complete(&mut only.forward, &mut only.request)
                    .await]
                .into(),
                all => {
                    let all = all
                        .iter_mut()
                        .map(|group| forwarder.complete(&mut group.forward, &mut group.request));
                    join_all(all).await.into()
                }
            };
            // Only a check of one limit can be a probe, so it has one outcome. If no node decided, the probe is dropped
            // unanswered, and the key's next check asks again.
            if let (Some(probe), [GroupOutcome::Decided { .. }]) = (probe, outcomes.as_slice()) {
                probe.finish();
            }
            let now = forwarder.local.clock.now();
            for (group, outcome) in sent.iter().zip(outcomes) {
                this.fallback
                    .record_or_decide(now, &mut check, &group.limits, outcome);
            }
            this.finisher.finish(now, check)
        }
    }
}
