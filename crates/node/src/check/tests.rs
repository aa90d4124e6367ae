//! Rare paths of the pipeline, on real nodes.

use std::sync::Arc;

use futures_util::FutureExt as _;
use tollgate_cluster::ChargeSource;
use tollgate_limit::{
    Call, CheckId, Cost, CounterRequest, DecidedBy, Enforcement, Fallback, LimitCheck, LimitRole,
    Mode, Nanos, Verdict,
};
use tollgate_wire::peer::Route;

use super::{
    fallback,
    finish::finish,
    forward::Forward,
    pipeline,
    running_check::{CheckParams, CounterRequests, Finality, GroupOutcome, RunningCheck},
};
use crate::node::tests::cluster::{Cluster, key_of, limit};

#[tokio::test]
async fn a_partial_charge_is_provisional_when_its_retry_lands_locally() {
    let cluster = Cluster::start(2, vec![limit("user", 1, Fallback::Deny)]).await;
    let node = &cluster.nodes[0];
    let context = &node.entry_node.context;
    let policies = node.policies();
    let limit = &policies.policy("default").unwrap().limits()[0];
    for (number, finality) in [(1_u16, Finality::Final), (1_000, Finality::Provisional)] {
        let user = cluster.owned_by(0, "user", usize::from(number));
        let request = CounterRequest {
            key: key_of(limit, "user", &user),
            rule: *limit.representative_rule().unwrap(),
            cost: Cost::ONE,
        };
        let (now, number) = (node.now(), u64::from(number));
        let mut forward = Forward {
            limits: [0].into(),
            tenants: tollgate_limit::Tenants::new(),
            params: params(now, Mode::Consume),
            link: Arc::clone(node.routes.load().links().next().unwrap()),
            // The peer may not relay this again, so it responds "not the owner", as after a handoff.
            route: Route::Relayed {
                boot: node.local.boot,
                link: 99,
                number,
            },
            requests: CounterRequests::from([request]),
            finality,
        };
        let mut sent = forward.send(context, now, None).unwrap();
        let outcome = forward.complete(context, &mut sent).await;
        assert!(
            matches!(outcome, GroupOutcome::Decided { source, .. } if source == ChargeSource::Store)
        );
        let denial = node.local.store.decide(node.now(), &request, Mode::Peek);
        assert!(!denial.is_allowed());
        let response = node
            .local
            .decider_as_owner(now, false, &[request], &[denial]);
        assert_eq!(
            response.is_some_and(|it| it.provisional),
            finality == Finality::Provisional
        );
    }
}

#[tokio::test]
async fn a_check_whose_task_fails_uses_the_fallback() {
    let limits = vec![
        limit("local", 9, Fallback::Deny),
        limit("deny", 9, Fallback::Deny),
        limit("allow", 9, Fallback::Allow),
    ];
    let cluster = Cluster::start(2, limits).await;
    let local = cluster.owned_by(0, "local", 0);
    // A runtime that has shut down cancels every task spawned on it.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let stopped = runtime.handle().clone();
    runtime.shutdown_background();
    for (name, is_allowed) in [("deny", false), ("allow", true)] {
        let remote = cluster.owned_by(1, name, 0);
        let keys = [("local", &*local), (name, &*remote)];
        let _entered = stopped.enter();
        let decision = cluster.check(0, &keys).now_or_never().unwrap();
        assert_eq!(decision.is_allowed(), is_allowed, "{decision:?}");
        assert!(decision.is_degraded());
        assert_eq!(decision.limits[1].decider.reported(), DecidedBy::Fallback);
        assert_eq!(cluster.used(0, "local", &local), u64::from(is_allowed));
    }
}

#[tokio::test]
async fn the_fast_path_decides_as_the_stages_do() {
    use Enforcement::{Enforced, Shadow};
    use LimitRole::{Charge, NeedsRoom};

    let sizes = [("small", 2), ("large", 3)];
    let limits = sizes.map(|(name, size)| limit(name, size, Fallback::Deny));
    let cluster = Cluster::start(1, limits.into()).await;
    let node = &cluster.nodes[0];
    let (context, now) = (&node.entry_node.context, node.now());
    let cases: [&[_]; 7] = [
        &[("small", Charge, Enforced)],
        &[("small", NeedsRoom, Enforced)],
        &[("small", Charge, Enforced), ("large", Charge, Enforced)],
        &[("large", Charge, Enforced), ("small", Charge, Enforced)],
        &[("small", Charge, Shadow), ("large", Charge, Enforced)],
        &[("small", Charge, Enforced), ("large", NeedsRoom, Enforced)],
        &[("small", NeedsRoom, Shadow), ("large", NeedsRoom, Enforced)],
    ];
    for (number, case) in cases.into_iter().enumerate() {
        let selected = |user: &str| {
            Vec::from_iter(case.iter().map(|&(name, role, enforcement)| {
                let limit = cluster.limit(0, name);
                let selection = CounterRequest {
                    key: key_of(&limit, name, &format!("{user}{number}")),
                    rule: *limit.representative_rule().unwrap(),
                    cost: Cost::ONE,
                };
                let mut check = LimitCheck::new(&limit, selection, &node.config().node);
                (check.role, check.rule.enforcement) = (role, enforcement);
                check
            }))
        };
        for mode in [Mode::Peek, Mode::Consume].repeat(5) {
            let params = params(now, mode);
            let mut fast = selected("a");
            assert!(pipeline::fast_path(context, &params, &mut fast));
            let mut staged = pipeline::run_stages(context, params, selected("b"))
                .resolve()
                .await;
            for (staged, fast) in staged.limits.iter_mut().zip(&fast) {
                staged.key = fast.key;
            }
            assert_eq!(format!("{fast:?}"), format!("{:?}", staged.limits));
        }
    }
}

/// Decides a check of the first node by its fallback, and returns the verdict.
fn fall_back(cluster: &Cluster, user: &str, mode: Mode) -> Verdict {
    let (node, limit) = (&cluster.nodes[0], cluster.limit(0, "user"));
    let context = &node.entry_node.context;
    let selection = CounterRequest {
        key: key_of(&limit, "user", user),
        rule: *limit.representative_rule().unwrap(),
        cost: Cost::ONE,
    };
    let limit_check = LimitCheck::new(&limit, selection, &node.config().node);
    let now = node.now();
    let mut check = RunningCheck::new(params(now, mode), vec![limit_check]);
    fallback::decide(context, now, &mut check, &[0]);
    finish(context, now, check).limits[0].verdict
}

#[tokio::test]
async fn the_fallback_starts_from_the_latest_count() {
    let cluster = Cluster::start(3, vec![limit("user", 9, Fallback::LocalFull)]).await;
    for owner in [1, 0] {
        let user = cluster.owned_by(owner, "user", 0);
        let used = |mode| fall_back(&cluster, &user, mode).used;
        for checks in 1..=3 {
            cluster.check(0, &[("user", &user)]).await;
            assert_eq!(used(Mode::Peek), checks, "owner {owner}");
        }
        assert_eq!([Mode::Consume; 2].map(used), [4, 5]);
    }
}

#[tokio::test]
async fn concurrent_fallbacks_admit_nothing_for_an_exhausted_key() {
    let cluster = Cluster::start(2, vec![limit("user", 1, Fallback::LocalFull)]).await;
    let user = cluster.owned_by(0, "user", 0);
    cluster.check(0, &[("user", &user)]).await;
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..2_000 {
                    assert!(!fall_back(&cluster, &user, Mode::Consume).is_allowed());
                }
            });
        }
    });
}

fn params(now: Nanos, mode: Mode) -> CheckParams {
    CheckParams {
        extendable_deadline: None,
        id: CheckId { boot: 0, number: 1 },
        now,
        deadline: Nanos::MAX,
        mode,
        call: Call::Check,
        may_await_handoff: true,
        is_ordered: false,
        may_use_credit: false,
        trace: None,
    }
}
