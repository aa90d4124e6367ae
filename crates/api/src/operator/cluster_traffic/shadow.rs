//! The parts of `GET /v1/cluster/traffic` that tell refusals in shadow mode from enforced ones.

use serde::{Deserialize, Serialize};
use tollgate_wire::peer::TrafficSnapshot;
use utoipa::ToSchema;

use super::{
    KeyTrafficBody, LimitTrafficBody, RefusedKeyBody, Sums, hottest, limits, refused_keys,
};

/// What shadow mode would have refused. Its period is always the last 24 hours.
#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = WouldRefuse)]
pub struct WouldRefuseBody {
    /// Admitted checks that a limit would have refused, averaged over the last 10 seconds.
    pub per_second: f64,
    /// Those checks in the last 24 hours.
    pub total: u64,
    /// Only `refused` is counted.
    pub limits: Vec<LimitTrafficBody>,
    /// The keys that would have been refused most, estimated.
    pub keys: Vec<RefusedKeyBody>,
    /// The members that did not separate their refusals, as when their full report would exceed 1 MiB. All of theirs
    /// are in `enforced`.
    pub unseparated: Vec<String>,
}

/// The lists of the same names, without the refusals in shadow mode.
#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = EnforcedTraffic)]
pub struct EnforcedBody {
    pub limits: Vec<LimitTrafficBody>,
    pub hottest: Vec<KeyTrafficBody>,
    pub refused_keys: Vec<RefusedKeyBody>,
}

impl WouldRefuseBody {
    pub(super) fn new(snapshots: &[&TrafficSnapshot], unseparated: Vec<String>) -> Self {
        let shadows = snapshots
            .iter()
            .filter_map(|snapshot| snapshot.shadow.as_ref());
        let snapshots: Vec<_> = shadows.map(|shadow| &shadow.would_refuse).collect();
        let mut checks = Sums::default();
        for snapshot in &snapshots {
            let day = snapshot.history.first().copied().unwrap_or_default();
            checks.add(snapshot.recent, snapshot.recent_ms, day);
        }
        Self {
            per_second: checks.per_second.refused,
            total: checks.total.refused,
            limits: limits(&snapshots),
            keys: refused_keys(&snapshots),
            unseparated,
        }
    }
}

impl EnforcedBody {
    pub(super) fn new(snapshots: &[&TrafficSnapshot]) -> Self {
        let snapshots = snapshots.iter().map(|&both| {
            let enforced = both
                .shadow
                .as_ref()
                .and_then(|shadow| shadow.enforced.as_ref());
            enforced.unwrap_or(both)
        });
        let snapshots: Vec<_> = snapshots.collect();
        Self {
            limits: limits(&snapshots),
            hottest: hottest(&snapshots),
            refused_keys: refused_keys(&snapshots),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tollgate_limit::NodeId;
    use tollgate_wire::peer::{
        CheckCounts, KeyCounts, LimitCounts, PeriodSnapshot, RefusedKey, TrafficSnapshot,
    };

    use crate::operator::cluster_traffic::ClusterTrafficBody;

    #[test]
    fn a_member_without_a_shadow_report_is_named_and_none_of_its_refusals_is_hidden() {
        let mut snapshot = TrafficSnapshot::default();
        let mut period = PeriodSnapshot::default();
        for (name, refused) in [("trial", 7), ("live", 2)] {
            let limit = LimitCounts {
                name: name.into(),
                total: CheckCounts::new(1, refused, 0),
                ..LimitCounts::default()
            };
            snapshot.limits.push(limit);
            let key = KeyCounts {
                limit: name.into(),
                refused,
                ..KeyCounts::default()
            };
            period.refused.push(RefusedKey {
                key,
                ..RefusedKey::default()
            });
        }
        snapshot.period = period;
        let gathered = [(NodeId::new("n2").unwrap(), Ok(snapshot))];
        let body = json!(ClusterTrafficBody::new(&gathered, 0, 5_000));
        for (pointer, expected) in [
            ("/refused_keys/0/refused", 7),
            ("/would_refuse/total", 0),
            ("/enforced/refused_keys/0/refused", 7),
            ("/enforced/refused_keys/1/refused", 2),
            ("/enforced/limits/0/total/refused", 7),
        ] {
            assert_eq!(body.pointer(pointer), Some(&json!(expected)), "{pointer}");
        }
        assert_eq!(body["would_refuse"]["unseparated"], json!(["n2"]));
    }
}
