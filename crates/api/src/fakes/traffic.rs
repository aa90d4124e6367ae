//! The traffic that the members of the fake cluster report.

use tollgate_wire::peer::{
    CheckCounts, KeyCounts, LimitChecks, LimitCounts, PeriodSnapshot, RefusedKey, TrafficSnapshot,
};

/// A snapshot of 3 admitted and 2 refused checks in each step, whose rates cover `millis`.
pub(super) fn snapshot(millis: u64) -> TrafficSnapshot {
    let mut limit = LimitCounts::default();
    (limit.policy, limit.name) = ("api".to_owned(), "per-key".to_owned());
    (limit.recent, limit.total) = (CheckCounts::new(20, 10, 0), CheckCounts::new(7, 8, 9));
    let mut key = KeyCounts::default();
    (key.name, key.checks, key.refused) = ("ip=a".to_owned(), 40, 20);
    key.attributes = vec![("ip".to_owned(), "a".to_owned())];
    let mut snapshot = TrafficSnapshot::default();
    (snapshot.recent_ms, snapshot.keys_ms) = (millis, millis);
    snapshot.recent = CheckCounts::new(30, 10, 0);
    snapshot.history = vec![CheckCounts::new(3, 2, 0); 61];
    (snapshot.limits, snapshot.keys) = (vec![limit], vec![key]);
    snapshot
}

/// A snapshot in which the limit skipped 45 checks and the key was last refused a minute ago.
pub(super) fn snapshot_with_period() -> TrafficSnapshot {
    let mut snapshot = snapshot(10_000);
    let mut key = snapshot.keys[0].clone();
    key.refused = 500;
    let refused = vec![RefusedKey {
        key,
        idle_ms: 60_000,
        seen_with: vec![("customer".to_owned(), "acme".to_owned())],
    }];
    let skipped = vec![LimitChecks {
        policy: "api".to_owned(),
        name: "per-key".to_owned(),
        checks: 45,
    }];
    snapshot.period = PeriodSnapshot {
        refused,
        skipped,
        remote: Vec::new(),
    };
    snapshot
}
