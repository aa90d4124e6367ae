//! A running cluster follows a corrected wall clock.

use std::time::Duration;

use tokio::time::sleep;
use tollgate_limit::AlgorithmSpec;
use tollgate_node::Clock as _;
use tollgate_sim::rig::Seat;

use crate::{
    adjustments::run,
    asking::{HOUR, ask, limit},
};

const DAY_MS: i64 = 86_400_000;

#[test]
fn fixed_windows_follow_the_owners_clock_forwards_and_back() {
    let limits = [limit(
        "user",
        10,
        AlgorithmSpec::FixedWindow { window: HOUR },
    )];
    run(1, &limits, async |_, cluster| {
        let user = cluster.value_at(1, "user", 0);
        let charge = async |units| {
            ask(&cluster.nodes[0], &[("user", &user)], units)
                .await
                .limits[0]
                .verdict
        };
        let step = async |millis| {
            let clock = cluster.nodes[1].clock();
            clock.set_unix_millis(clock.unix_millis(clock.now()).saturating_add_signed(millis));
            sleep(Duration::from_secs(2)).await;
        };
        assert_eq!(charge(10).await.remaining, 0);
        step(DAY_MS).await;
        assert_eq!(charge(7).await.used, 7);
        step(-DAY_MS).await;
        // The standby's copy must have been corrected too.
        cluster.rig.crash(Seat(2));
        cluster.settle().await;
        let verdict = charge(1).await;
        assert_eq!(verdict.used, 8);
        assert!(verdict.reset_after <= HOUR, "{verdict:?}");
    });
}
