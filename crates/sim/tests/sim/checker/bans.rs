//! Histories of a limit that bans for a minute after two failures.

use std::assert_matches;

use tollgate_limit::{Ban, Reason};
use tollgate_sim::{
    Violation, check,
    history::{AdjustmentKind, Fault, Response},
};
use tollgate_wire::identity::BootId;

use super::{Builder, at, log, node};

fn failures(count: u64) -> Builder {
    let mut rule = log(2, 5_000);
    rule.ban = Some(Ban {
        length: at(60_000),
        escalation: 1_000,
        longest: at(60_000),
    });
    (1..=count).fold(Builder::of(rule), |history, number| {
        history.adjustment(AdjustmentKind::Failure, 100 * number, 100 * number + 2)
    })
}

#[test]
fn a_ban_needs_enough_failures() {
    let banned = |history: Builder| {
        let history = history.admit(500, 1);
        check(
            &history
                .but(|it| it.response = Response::Refused(Reason::Banned))
                .0,
        )
    };
    assert_eq!(banned(failures(2)), []);
    assert_matches!(
        *banned(failures(1)),
        [Violation::BannedEarly { failures: 1, .. }]
    );
}

#[test]
fn a_ban_holds_for_its_length() {
    assert_eq!(check(&failures(1).admit(59_000, 1).0), []);
    assert_eq!(check(&failures(2).admit(61_000, 1).0), []);
    let found = check(&failures(2).admit(59_000, 1).0);
    assert_matches!(*found, [Violation::BanIgnored { .. }], "{found:?}");
}

#[test]
fn a_crash_may_lose_a_ban_only_before_it_is_replicated() {
    let crash_at = |millis: u64| {
        let mut history = failures(2).admit(20_000, 1).0;
        history.faults.push(Fault::Crash {
            node: node(1),
            boot: BootId(1),
            at: at(millis),
        });
        check(&history)
    };
    assert_eq!(crash_at(1_150), []);
    assert_matches!(*crash_at(1_350), [Violation::BanIgnored { .. }]);
}
