//! Tests of refunds, settles, releases and resets over loopback sockets, mostly through a node that is not the owner.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{
    Action, ActionError, ActualCosts, AdjustedCounter, AlgorithmSpec, BanSpec, Call, Change,
    CheckRequest, Cost, Counted, CounterRequest, DecidedBy, Decision, Ending, Fallback, LimitSpec,
    Mode, Nanos, Outcome, Reason, Receipt, SlotSet,
};

use super::cluster::{Cluster, await_that, key_of, limit};
use crate::{
    adjustments::backlog::{MAX_WAITING, Stop},
    clock::Clock as _,
    gossip::tests::{capture_log, log_lines},
    node::Node,
};

type ActionResult = Result<Vec<AdjustedCounter>, ActionError>;

fn user(units: u64) -> LimitSpec {
    limit("user", units, Fallback::LocalFull)
}

fn request(user: &str, cost: u64, call: Call) -> CheckRequest<'_> {
    let subject = super::cluster::request(&[("user", user)]).subject;
    CheckRequest::new(subject, call, Cost::new(cost).unwrap(), Mode::Consume)
}

/// Runs a check that may take permits, and returns its decision and receipt.
async fn ask(node: &Arc<Node>, user: &str, cost: u64) -> (Decision, Receipt) {
    let checked = node.check(node.now(), &request(user, cost, Call::Acquire));
    let decision = checked.unwrap().resolve().await;
    let receipt = Receipt::of(&decision, node.clock.unix_seconds(node.now()));
    (decision, receipt)
}

async fn act(node: &Arc<Node>, receipt: &Receipt, action: Action) -> ActionResult {
    node.actions()
        .act(node.now(), receipt.clone(), action)
        .await
}

fn settling(cost: u64) -> Action {
    Action::Settle(ActualCosts {
        cost: Cost::new(cost).ok(),
        attributes: Vec::new(),
    })
}

fn used_in(done: &ActionResult) -> u64 {
    let Ok([limit]) = done.as_deref() else {
        panic!("{done:?}")
    };
    limit.now.unwrap().used
}

#[tokio::test]
async fn a_withdrawal_that_cannot_be_delivered_is_logged_and_counted() {
    capture_log();
    let cluster = Cluster::start(1, vec![user(100)]).await;
    let node = &cluster.nodes[0];
    let (first, _) = ask(node, "a", 30).await;
    let (second, receipt) = ask(node, "a", 20).await;
    let _full = node.adjuster.backlog.reserve(MAX_WAITING).unwrap();
    node.actions().withdraw(node.now(), &first).await;
    assert_eq!(cluster.used(0, "user", "a"), 20, "it needed no queue");
    node.local.store.close(&SlotSet::all());
    node.actions().withdraw(node.now(), &second).await;
    assert_eq!(log_lines(&["WARN", "a charge stays"]).len(), 1);
    assert_eq!(node.snapshot().lost_adjustments, 1);
    let refused = node
        .actions()
        .act(node.now(), receipt, Action::Refund)
        .await;
    assert_eq!(refused, Err(ActionError::Unreachable));
    assert_eq!(node.snapshot().lost_adjustments, 2);
}

#[tokio::test]
async fn the_rollback_for_a_peer_that_has_left_goes_to_the_next_owner() {
    let cluster = Cluster::start(2, vec![user(100)]).await;
    let (entry, value) = (&cluster.nodes[0], cluster.owned_by(1, "user", 0));
    ask(entry, &value, 5).await;
    let charge = ask(entry, &value, 30).await.1.items[0].charge;
    cluster.nodes[1].leave().await;
    await_that("the peer is gone", || {
        entry.routes.load().view.members.is_empty()
    })
    .await;
    let (router, routes) = (&entry.adjuster.router, entry.routes.load_full());
    router.roll_back(entry.now(), &routes, &charge, Nanos::ZERO);
    await_that("the rollback", || cluster.used(0, "user", &value) == 5).await;
}

#[tokio::test]
async fn refund_and_settle_apply_once_through_any_node() {
    let cluster = Cluster::start(3, vec![user(100)]).await;
    let [entry, owner, other] = &*cluster.nodes else {
        panic!("three nodes")
    };
    let user = cluster.owned_by(1, "user", 0);
    let (_, bought) = ask(entry, &user, 30).await;
    let (_, reserved) = ask(other, &user, 30).await;
    assert_eq!(used_in(&act(other, &bought, Action::Refund).await), 30);
    assert_eq!(used_in(&act(entry, &reserved, settling(110)).await), 110);
    for node in [entry, owner, other] {
        for used in [&bought, &reserved] {
            let again = act(node, used, settling(7)).await;
            assert_eq!(again, Err(ActionError::Used));
        }
    }
    assert!(!ask(entry, &user, 1).await.0.is_allowed());
    let request = request(&user, 50, Call::Refund);
    let refunded = Arc::clone(other.actions())
        .refund(other.now(), &request)
        .unwrap();
    assert_eq!(used_in(&refunded.await), 60);
    assert_eq!(cluster.used(1, "user", &user), 60);
}

#[tokio::test]
async fn a_fallback_charge_is_refunded_at_the_owner_once_backfilled() {
    let cluster = Cluster::start(2, vec![user(100)]).await;
    let entry = &cluster.nodes[0];
    let user = cluster.owned_by(0, "user", 0);
    // Simulate a pause, so that the fallback decides.
    let later = entry.now().saturating_add(Nanos::from_millis(10_000));
    entry.local.stalls.heartbeat(later);
    let (decision, bought) = ask(entry, &user, 30).await;
    assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Fallback);
    await_that("the share is reported", || {
        cluster.used(0, "user", &user) == 30
    })
    .await;
    // The report has waited for the end of the pause.
    let done = entry
        .actions()
        .act(entry.now(), bought, Action::Refund)
        .await;
    assert_eq!(used_in(&done), 0);
    assert_eq!(cluster.used(0, "user", &user), 0);
}

#[tokio::test]
async fn a_permit_is_released_at_any_node() {
    let permits = LimitSpec {
        algorithm: AlgorithmSpec::Concurrency {
            ttl: Some(Nanos::from_millis(3_600_000)),
        },
        ..user(1)
    };
    let cluster = Cluster::start(3, vec![permits]).await;
    let [entry, _, other] = &*cluster.nodes else {
        panic!("three nodes")
    };
    let user = cluster.owned_by(1, "user", 0);
    let (_, mut permit) = ask(entry, &user, 1).await;
    // Permit numbers are unique, so the granting boot does not matter.
    permit.items[0].charge.boot = 0;
    assert!(!ask(other, &user, 1).await.0.is_allowed());
    for _ in 0..2 {
        assert_eq!(used_in(&act(other, &permit, Action::Release).await), 0);
    }
    assert!(ask(other, &user, 1).await.0.is_allowed());
    assert_eq!(used_in(&act(entry, &permit, Action::Release).await), 1);
}

/// After a restart or a handoff, the owner has the counts but not the slice numbers in the receipt.
#[tokio::test]
async fn a_charge_of_another_boot_is_refunded() {
    let cluster = Cluster::start(3, vec![user(100)]).await;
    let owner = cluster.nodes[1].local.boot.0;
    let user = cluster.owned_by(1, "user", 0);
    for node in &cluster.nodes {
        for (action, less) in [(Action::Refund, 5), (settling(1), 4)] {
            let (_, mut old) = ask(node, &user, 5).await;
            assert!(!old.items.is_empty());
            for item in &mut old.items {
                assert_eq!(item.charge.boot, owner);
                item.charge.boot = owner.wrapping_add(1);
            }
            let before = cluster.used(1, "user", &user);
            let done = act(node, &old, action.clone()).await;
            assert_eq!(used_in(&done), before - less, "{action:?}");
            assert_eq!(cluster.used(1, "user", &user), before - less, "{action:?}");
            // The current boot makes this charge.
            let (_, more) = ask(node, &user, 1).await;
            let used = used_in(&act(node, &more, settling(2)).await);
            assert_eq!(used, before - less + 2);
        }
    }
}

#[tokio::test]
async fn reported_failures_start_a_ban_and_a_reset_lifts_it_everywhere() {
    let log_ins = LimitSpec {
        count: Counted::Failures,
        ban: Some(BanSpec {
            length: Nanos::from_millis(3_600_000),
            escalate: 1.0,
            longest: None,
            after: None,
            within: None,
        }),
        ..user(2)
    };
    let cluster = Cluster::start(3, vec![log_ins]).await;
    let user = cluster.owned_by(1, "user", 0);
    let report = async |number: usize, ending| {
        let (decision, receipt) = ask(&cluster.nodes[number % 3], &user, 1).await;
        assert!(decision.is_allowed(), "{number}");
        let reporter = &cluster.nodes[(number + 1) % 3];
        act(reporter, &receipt, Action::Report(ending))
            .await
            .unwrap();
    };
    for number in 0..6 {
        report(number, Ending::Success).await;
    }
    report(0, Ending::Failure).await;
    report(1, Ending::Failure).await;
    for node in &cluster.nodes {
        let outcome = ask(node, &user, 1).await.0.limits[0].verdict.outcome;
        assert_eq!(outcome, Outcome::Refuse(Reason::Banned));
    }
    let limit = &cluster.limit(0, "user");
    let key = key_of(limit, "user", &user);
    let rule = *limit.representative_rule().unwrap();
    cluster.nodes[2].actions().reset(key, rule).await.unwrap();
    // The reset applies at once on its entry node, and elsewhere when the cached refusal expires.
    let (decision, _) = ask(&cluster.nodes[2], &user, 1).await;
    assert_eq!(decision.limits[0].verdict.used, 1, "{decision:?}");
    let reset = cluster.nodes[0].now();
    while !ask(&cluster.nodes[0], &user, 1).await.0.is_allowed() {
        let since = cluster.nodes[0].now().saturating_sub(reset);
        assert!(
            since < Nanos::from_millis(1_500),
            "in force within a second"
        );
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_several_concurrent_uses_of_a_receipt_succeeds() {
    let cluster = Cluster::start(3, vec![user(1_000)]).await;
    let user = cluster.owned_by(1, "user", 0);
    for _ in 0..20 {
        let (_, bought) = ask(&cluster.nodes[0], &user, 5).await;
        let mut users = tokio::task::JoinSet::new();
        for number in 0..9 {
            let (node, bought) = (cluster.nodes[number % 3].clone(), bought.clone());
            users.spawn(async move { act(&node, &bought, settling(6)).await });
        }
        let ends = users.join_all().await;
        let wins = ends.iter().filter(|end| end.is_ok());
        assert_eq!(wins.count(), 1, "{ends:?}");
    }
    assert_eq!(cluster.used(1, "user", &user), 20 * 6);
}

#[tokio::test]
async fn receipt_claims_are_not_tallied_or_cached() {
    let cluster = Cluster::start(3, vec![user(1_000)]).await;
    let user = cluster.owned_by(1, "user", 0);
    let entry = &cluster.nodes[0];
    for _ in 0..30 {
        let (_, bought) = ask(entry, &user, 1).await;
        act(entry, &bought, Action::Refund).await.unwrap();
    }
    let tally = &entry.traffic.inline_tally;
    assert_eq!(tally.allowed(DecidedBy::Owner), 0);
    let policies = entry.policies();
    let limit = policies.policy("default").unwrap().limit("user").unwrap();
    assert_eq!(limit.tally().allowed(DecidedBy::Owner), 30);
    assert_eq!(
        entry.entry_node.readings().remembered_keys(),
        1,
        "that of the user"
    );
}

/// An adjustment of the user's counter.
fn adjustment(cluster: &Cluster, user: &str, change: Change) -> Adjustment {
    let limit = &cluster.limit(0, "user");
    let request = CounterRequest {
        key: key_of(limit, "user", user),
        rule: *limit.representative_rule().unwrap(),
        cost: Cost::new(3).unwrap(),
    };
    Adjustment { request, change }
}

#[tokio::test]
async fn an_adjustment_sent_to_the_wrong_node_reaches_the_owner_once() {
    let cluster = Cluster::start(3, vec![user(1_000)]).await;
    let (entry, wrong) = (&cluster.nodes[0], &cluster.nodes[1]);
    let routes = entry.routes.load_full();
    let link = routes.link_to(&wrong.config().node).unwrap();
    let (theirs, own) = (
        cluster.owned_by(2, "user", 0),
        cluster.owned_by(0, "user", 0),
    );
    let send = |user: &str, change| {
        let adjustment = adjustment(&cluster, user, change);
        let change = AdjustmentEnvelope {
            adjustment,
            expires: Nanos::MAX,
            boot: None,
        };
        link.queue_adjustment(entry.now(), Stop::Owner, change, None)
            .unwrap()
    };
    let mut sent = Vec::new();
    for _ in 0..50 {
        sent.push(send(&theirs, Change::Charge));
        sent.push(send(&own, Change::Charge));
    }
    await_that("all is counted", || {
        cluster.used(2, "user", &theirs) >= 150 && cluster.used(0, "user", &own) >= 150
    })
    .await;
    // A rollback names a slice of the node that charged. On any other node it becomes a refund.
    let slice = 0;
    sent.push(send(
        &theirs,
        Change::Rollback {
            slice,
            age: Nanos::MAX,
        },
    ));
    await_that("all adjustments are acknowledged", || {
        sent.iter().all(|sequence| link.has_left_queue(*sequence))
            && entry.adjuster.backlog.waiting() == 0
    })
    .await;
    // This check follows all those adjustments on the owner's stream.
    let (_, last) = ask(entry, &theirs, 1).await;
    assert_eq!(used_in(&act(entry, &last, Action::Refund).await), 147);
    assert_eq!(cluster.used(0, "user", &own), 150);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacing_policies_keeps_counters_and_tallies_and_changes_the_fingerprint() {
    let cluster = Cluster::start(3, vec![user(40)]).await;
    let user_value = cluster.owned_by(1, "user", 0);
    let before = cluster.nodes[0].status().policies;
    let mut clients = tokio::task::JoinSet::new();
    let asked = Arc::new(AtomicU64::new(0));
    for node in cluster.nodes.clone() {
        let (user, asked) = (user_value.clone(), Arc::clone(&asked));
        clients.spawn(async move {
            let mut admitted = 0;
            for _ in 0..300 {
                admitted += u64::from(ask(&node, &user, 1).await.0.is_allowed());
                asked.fetch_add(1, Ordering::Relaxed);
            }
            admitted
        });
    }
    for units in 41..=60 {
        // Let each version of the policies decide some checks.
        await_that("checks go on", || {
            asked.load(Ordering::Relaxed) >= 20 * (units - 40)
        })
        .await;
        for node in &cluster.nodes {
            node.replace_policies(super::cluster::policies(&[user(units)]));
        }
    }
    let admitted: u64 = clients.join_all().await.into_iter().sum();
    assert!((40..=60).contains(&admitted), "{admitted}");
    // The counter was kept, so only the remainder of the last limit is left.
    let mut late = 0;
    while ask(&cluster.nodes[0], &user_value, 1).await.0.is_allowed() {
        late += 1;
    }
    assert_eq!(admitted + late, 60);
    assert_eq!(cluster.used(1, "user", &user_value), 60);
    let mut reported = 0;
    for node in &cluster.nodes {
        let policies = node.policies();
        let limit = policies.policy("default").unwrap().limit("user").unwrap();
        reported +=
            limit.tally().allowed(DecidedBy::Owner) + limit.tally().refused(DecidedBy::Owner);
        reported += limit.tally().refused(DecidedBy::Cached);
    }
    assert_eq!(reported, 900 + late + 1);
    // The other nodes see the fingerprint of a node with different policies.
    cluster.nodes[0].replace_policies(super::cluster::policies(&[user(7)]));
    let own = cluster.nodes[0].status().policies;
    assert_ne!(own, before);
    let name = &cluster.nodes[0].config().node;
    await_that("the others know", || {
        cluster.nodes[1..].iter().all(|node| {
            let members = node.status().members;
            let reported = members.iter().find(|member| member.identity.node == *name);
            reported.is_some_and(|member| member.policies == Some(own))
        })
    })
    .await;
}

#[tokio::test]
async fn a_check_does_not_wait_for_a_probe_that_has_ended() {
    let cluster = Cluster::start(2, vec![user(2)]).await;
    let [entry, owner] = &*cluster.nodes else {
        panic!("two nodes")
    };
    let user = cluster.owned_by(1, "user", 0);
    for admitted in [true, true, false] {
        assert_eq!(ask(entry, &user, 1).await.0.is_allowed(), admitted);
    }
    let refund = request(&user, 2, Call::Refund);
    let refunded = Arc::clone(owner.actions())
        .refund(owner.now(), &refund)
        .unwrap();
    assert_eq!(used_in(&refunded.await), 0);
    // The entry node learns of the refund from its first check after the cached refusal expires.
    let known_until = entry.now().saturating_add(Nanos::from_millis(1_000));
    await_that("the denial is over", || entry.now() > known_until).await;
    let now = entry.now();
    let [probe, other] =
        [(); 2].map(|()| entry.check(now, &request(&user, 1, Call::Check)).unwrap());
    for checked in [probe, other] {
        let decision = checked.resolve().await;
        assert!(decision.is_allowed());
        assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Owner);
    }
}
