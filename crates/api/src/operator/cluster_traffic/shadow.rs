//! The parts of `GET /v1/cluster/traffic` that tell refusals in shadow mode from enforced ones.

use serde::{Deserialize, Serialize};
use tollgate_wire::peer::TrafficReport;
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
    pub(super) fn new(reports: &[&TrafficReport], unseparated: Vec<String>) -> Self {
        let shadows = reports.iter().filter_map(|report| report.shadow.as_ref());
        let reports: Vec<_> = shadows.map(|shadow| &shadow.would_refuse).collect();
        let mut checks = Sums::default();
        for report in &reports {
            let day = report.history.first().copied().unwrap_or_default();
            checks.add(report.recent, report.recent_ms, day);
        }
        Self {
            per_second: checks.per_second.refused,
            total: checks.total.refused,
            limits: limits(&reports),
            keys: refused_keys(&reports),
            unseparated,
        }
    }
}

impl EnforcedBody {
    pub(super) fn new(reports: &[&TrafficReport]) -> Self {
        let reports = reports.iter().map(|&both| {
            let enforced = both
                .shadow
                .as_ref()
                .and_then(|shadow| shadow.enforced.as_ref());
            enforced.unwrap_or(both)
        });
        let reports: Vec<_> = reports.collect();
        Self {
            limits: limits(&reports),
            hottest: hottest(&reports),
            refused_keys: refused_keys(&reports),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tollgate_limit::NodeId;
    use tollgate_wire::peer::{
        CheckCounts, KeyCounts, LimitCounts, PeriodReport, RefusedKey, TrafficReport,
    };

    use crate::operator::cluster_traffic::ClusterTrafficBody;

    #[test]
    fn a_member_without_a_shadow_report_is_named_and_none_of_its_refusals_is_hidden() {
        let mut report = TrafficReport::default();
        let mut period = PeriodReport::default();
        for (name, refused) in [("trial", 7), ("live", 2)] {
            let limit = LimitCounts {
                name: name.into(),
                total: CheckCounts::new(1, refused, 0),
                ..LimitCounts::default()
            };
            report.limits.push(limit);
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
        report.period = period;
        let gathered = [(NodeId::new("n2").unwrap(), Ok(report))];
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
