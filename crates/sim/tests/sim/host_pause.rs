//! Checks and refunds while all nodes resume from a pause of their host.

use std::{sync::Arc, time::Duration};

use tokio::{
    task::JoinSet,
    time::{advance, sleep},
};
use tollgate_limit::{Action, DecidedBy, Nanos};
use tollgate_sim::LinkConditions;

use crate::{
    adjustments::{ENTRY, run},
    asking::{HOUR, act, ask, limit, receipt, window},
};

const LIMIT: u64 = 12;
/// Longer than the suspicion timeout.
const PAUSE: Duration = Duration::from_secs(3);
/// For this long after the pause, owners may lack some counts.
const RECOVERY_MS: u64 = 600;
const USERS: usize = 3_000;
/// For this long, the guarantees let a node that was declared down in the pause count too little.
const REJOIN: Nanos = Nanos::from_millis(100);

/// An owner that does not have the counts yet must not acknowledge a refund as applied.
#[test]
#[ignore = "long tier"]
fn a_refund_right_after_a_host_pause_is_not_lost() {
    let limits = [limit("user", LIMIT, window(HOUR))];
    run(80, &limits, async |simulation, cluster| {
        let users: Vec<_> = (0..USERS).map(|user| format!("u{user}")).collect();
        let mut receipts = Vec::new();
        for user in &users {
            let entry = &cluster.nodes[ENTRY];
            let decision = ask(entry, &[("user", &**user)], LIMIT).await;
            assert!(decision.is_allowed() && !decision.is_degraded());
            receipts.push(receipt(entry, &decision));
        }
        sleep(Duration::from_secs(2)).await;
        // With this delay, the counts arrive after the wait for them has timed out.
        simulation.network().set_conditions(LinkConditions {
            delay: Duration::from_millis(6),
            ..LinkConditions::default()
        });
        advance(PAUSE).await;
        let mut refunds = JoinSet::new();
        for (number, receipt) in (0..).zip(receipts) {
            let node = Arc::clone(&cluster.nodes[number % cluster.nodes.len()]);
            refunds.spawn(async move {
                // Spread the refunds over the recovery.
                sleep(Duration::from_millis(
                    u64::try_from(number).unwrap() % RECOVERY_MS,
                ))
                .await;
                let limits = act(&node, &receipt, Action::Refund).await.unwrap();
                // A limit without a state is pending.
                let is_done = limits.iter().all(|limit| limit.now.is_some());
                (number, is_done)
            });
        }
        let refunds = refunds.join_all().await;
        cluster.settle().await;
        sleep(Duration::from_secs(5)).await;
        let (mut done, mut lost) = (0, Vec::new());
        for (number, _) in refunds.into_iter().filter(|(_, is_done)| *is_done) {
            done += 1;
            if cluster.used(ENTRY, "user", &users[number]).await > 0 {
                lost.push(number);
            }
        }
        assert!(done > 100, "{done} done at once");
        assert!(lost.is_empty(), "refunds {lost:?} are lost");
    });
}

#[test]
fn a_resumed_owner_counts_on_from_its_own_fallback() {
    // The part of a pause in which an idle node meant to sleep is no stall.
    for (pause_ms, period_ms) in [(2_200, 1), (2_600, 7), (3_000, 20)] {
        let limits = [limit("user", 10_000, window(HOUR))];
        run(81, &limits, async |_, cluster| {
            let (owner, user) = (&cluster.nodes[ENTRY], cluster.value_at(ENTRY, "user", 0));
            let values = [("user", user.as_str())];
            ask(owner, &values, 5).await;
            let generation = owner.view().identity.generation;
            advance(Duration::from_millis(pause_ms)).await;
            let (mut deciders, mut returned_at) = (Vec::new(), None);
            for used in 6..6 + 3_000 / period_ms {
                let decision = ask(owner, &values, 1).await;
                let (decider, counted) = (
                    decision.limits[0].decider.reported(),
                    decision.limits[0].verdict.used,
                );
                deciders.push(decider);
                deciders.dedup();
                // Until such a node has its slots back, a peer decides without the fallback's charges.
                let may_lag = decider == DecidedBy::Owner
                    && owner.now()
                        < returned_at
                            .get_or_insert_with(|| owner.now())
                            .saturating_add(REJOIN)
                    && owner.view().identity.generation != generation
                    && decision.is_degraded();
                assert!(
                    counted == used || (may_lag && counted < used),
                    "{pause_ms} ms: {counted} of {used}, {deciders:?}"
                );
                sleep(Duration::from_millis(period_ms)).await;
            }
            assert_eq!(deciders, [DecidedBy::Fallback, DecidedBy::Owner]);
        });
    }
}
