//! A paused key is refused on every node until its pause ends, whatever happens to its owner.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use tollgate_limit::{DecidedBy, Nanos, PauseError, RefusalCause};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{
    Simulation,
    rig::{Rig, Seat, Settings, ask::every_algorithm},
};

use crate::{
    asking::{HOUR, acquire, ask},
    fleet::PATIENCE,
};

const SECOND: Duration = Duration::from_secs(1);
const ENTRY: Seat = Seat(1);
const OWNER: Seat = Seat(2);

fn run(window: Nanos, scenario: impl AsyncFnOnce(&Rig, Arc<Node>)) {
    let finished = Simulation::run_for(1, 600 * SECOND, async |simulation| {
        let settings = Settings {
            limits: every_algorithm(600, window),
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        rig.set_tolerance("fixed", 0.05);
        rig.enable_persistence();
        rig.start_all(3).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        sleep(3 * SECOND).await;
        scenario(&rig, rig.node(ENTRY).unwrap()).await;
    });
    finished.unwrap();
}

fn value(rig: &Rig, limit: &str) -> String {
    rig.value_at(OWNER, limit, 0).unwrap()
}

/// Returns the seconds until the pause ends.
async fn pause(rig: &Rig, limit: &str, value: &str, seconds: u32) -> Result<u64, PauseError> {
    let (key, _) = rig.counter(limit, value).unwrap();
    let left = rig
        .node(ENTRY)
        .unwrap()
        .actions()
        .pause(key, (seconds * SECOND).into())
        .await;
    left.map(Nanos::ceil_seconds)
}

async fn assert_paused(rig: &Rig, limit: &str, value: &str, until: Duration) {
    for (seat, node) in rig.nodes() {
        let refused = &acquire(&node, &[(limit, value)]).await.limits[0];
        assert_eq!(
            refused.refusal_cause(),
            Some(RefusalCause::Paused),
            "{limit} on {seat}"
        );
        let end = rig.network().now() + Duration::from(refused.verdict.retry_after.unwrap());
        assert!(
            end.abs_diff(until) < SECOND / 10,
            "{end:?} is not {until:?}"
        );
    }
}

#[test]
fn the_later_end_wins_and_the_counts_stay() {
    run(Nanos::from_millis(86_400_000), async |rig, entry| {
        for limit in ["sliding", "log", "fixed", "token", "leaky", "permit"] {
            let value = value(rig, limit);
            acquire(&rig.node(OWNER).unwrap(), &[(limit, &value)]).await;
            for (seconds, left) in [(0, 0), (2, 2), (5, 5), (1, 5)] {
                assert_eq!(pause(rig, limit, &value, seconds).await, Ok(left));
            }
            assert_paused(rig, limit, &value, rig.network().now() + 5 * SECOND).await;
            sleep(5 * SECOND).await;
            assert!(acquire(&entry, &[(limit, &value)]).await.is_allowed());
            sleep(SECOND / 5).await;
            assert_eq!(
                rig.read(ENTRY, limit, &value).await.unwrap().used,
                2,
                "{limit}"
            );
        }
    });
}

/// The counters of so short a window are neither replicated nor saved, but the pause is.
#[test]
fn a_pause_outlasts_a_crash_a_handoff_and_a_restart_until_a_reset() {
    run(SECOND.into(), async |rig, _| {
        let value = value(rig, "leaky");
        let (key, rule) = rig.counter("leaky", &value).unwrap();
        assert_eq!(pause(rig, "leaky", &value, 100_000).await, Ok(3_600));
        let until = rig.network().now() + 3_600 * SECOND;
        sleep(SECOND / 10).await;
        drop(rig.crash(OWNER));
        assert_eq!(
            pause(rig, "leaky", &value, 1).await,
            Err(PauseError::Unreachable)
        );
        assert_paused(rig, "leaky", &value, until).await;
        rig.start(OWNER).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        assert_paused(rig, "leaky", &value, until).await;
        rig.leave_all().await;
        rig.start_all(3).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        sleep(10 * SECOND).await;
        assert_paused(rig, "leaky", &value, until).await;

        let entry = rig.node(ENTRY).unwrap();
        entry.actions().reset(key, rule).await.unwrap();
        assert!(ask(&entry, &[("leaky", &value)], 1).await.is_allowed());
        assert_eq!(pause(rig, "leaky", &value, 60).await, Ok(60));
        let until = rig.network().now() + 60 * SECOND;
        sleep(SECOND).await;
        drop(rig.crash(OWNER));
        assert_paused(rig, "leaky", &value, until).await;
    });
}

#[test]
fn a_pause_ends_credit() {
    run(HOUR, async |rig, entry| {
        let value = value(rig, "fixed");
        let values = [("fixed", &*value)];
        ask(&entry, &values, 1).await;
        assert_eq!(
            ask(&entry, &values, 1).await.limits[0].decider.reported(),
            DecidedBy::Cached
        );
        pause(rig, "fixed", &value, 10).await.unwrap();
        // The node learns of the pause when it delivers this charge.
        ask(&entry, &values, 1).await;
        for _ in 0..40 {
            sleep(SECOND / 5).await;
            assert!(!ask(&entry, &values, 1).await.is_allowed());
        }
    });
}

#[test]
fn a_withdrawn_turn_returns_all_but_its_place_in_the_queue() {
    run(HOUR, async |rig, entry| {
        let values = [("leaky", "a"), ("sliding", "a"), ("permit", "a")];
        let decided_at = entry.now();
        let mut decision = acquire(&entry, &values).await;
        entry
            .actions()
            .confirm_turn(decided_at, &mut decision)
            .await;
        assert!(decision.is_allowed());
        pause(rig, "sliding", "a", 10).await.unwrap();
        entry
            .actions()
            .confirm_turn(decided_at, &mut decision)
            .await;
        assert_eq!(
            decision.headline().unwrap().refusal_cause(),
            Some(RefusalCause::Paused)
        );
        for (limit, used) in [("leaky", 1), ("sliding", 0), ("permit", 0)] {
            assert_eq!(
                rig.read(ENTRY, limit, "a").await.unwrap().used,
                used,
                "{limit}"
            );
        }
    });
}
