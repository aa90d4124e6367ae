//! The parts of `GET /v1/cluster/traffic` that tell refusals in shadow mode from enforced ones.

use std::mem::take;

use serde::Serialize;
use tollgate_wire::peer::{CheckCounts, PeriodReport, ShadowReport, TrafficReport};
use utoipa::ToSchema;

use super::{KeyBody, LimitBody, RefusedKeyBody, Sums, hottest, limits, refused_keys};

/// What shadow mode would have refused. Its period is always the last 24 hours.
#[derive(Serialize, ToSchema)]
#[schema(as = WouldRefuse)]
pub(super) struct WouldRefuseBody<'a> {
    /// Admitted checks that a limit would have refused, averaged over the last 10 seconds.
    per_second: f64,
    /// Those checks over the period.
    total: u64,
    /// Only `refused` is counted.
    limits: Vec<LimitBody<'a>>,
    /// The keys that would have been refused most, estimated.
    keys: Vec<RefusedKeyBody<'a>>,
    /// The members that did not separate their refusals, such as those before release 0.7.0. Theirs count by each
    /// limit's current mode, and cover only the requested period.
    inferred: Vec<&'a str>,
}

/// The lists of the same names, without the refusals in shadow mode.
#[derive(Serialize, ToSchema)]
#[schema(as = EnforcedTraffic)]
pub(super) struct EnforcedBody<'a> {
    limits: Vec<LimitBody<'a>>,
    hottest: Vec<KeyBody<'a>>,
    refused_keys: Vec<RefusedKeyBody<'a>>,
}

impl<'a> WouldRefuseBody<'a> {
    pub(super) fn new(reports: &[&'a TrafficReport], inferred: Vec<&'a str>) -> Self {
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
            inferred,
        }
    }
}

impl<'a> EnforcedBody<'a> {
    pub(super) fn new(reports: &[&'a TrafficReport]) -> Self {
        let enforced = |report: &'a TrafficReport| report.shadow.as_ref()?.enforced.as_ref();
        let reports = reports.iter().map(|&both| enforced(both).unwrap_or(both));
        let reports: Vec<_> = reports.collect();
        Self {
            limits: limits(&reports),
            hottest: hottest(&reports),
            refused_keys: refused_keys(&reports),
        }
    }
}

/// Separates an older member's refusals by the current mode of their limits.
pub(super) fn infer(both: &TrafficReport, is_shadow: &dyn Fn(&str, &str) -> bool) -> ShadowReport {
    let mut enforced = both.clone();
    let mut would_refuse = TrafficReport::default();
    let mut total = CheckCounts::default();
    for limit in &mut enforced.limits {
        if limit.total.refused > 0 && is_shadow(&limit.policy, &limit.name) {
            let mut moved = limit.clone();
            moved.recent = CheckCounts::new(0, take(&mut limit.recent.refused), 0);
            moved.total = CheckCounts::new(0, take(&mut limit.total.refused), 0);
            // A sum would count a check once for each of its limits.
            would_refuse.recent = would_refuse.recent.zip(moved.recent, u64::max);
            total = total.zip(moved.total, u64::max);
            would_refuse.limits.push(moved);
        }
    }
    for key in &mut enforced.keys {
        if is_shadow(&key.policy, &key.limit) {
            key.refused = 0;
        }
    }
    would_refuse.recent_ms = both.recent_ms;
    would_refuse.history = vec![total];
    would_refuse.period = enforced.period.as_mut().map(|period| {
        let keys = period.refused.extract_if(.., |refused| {
            is_shadow(&refused.key.policy, &refused.key.limit)
        });
        PeriodReport {
            refused: keys.collect(),
            ..PeriodReport::default()
        }
    });
    ShadowReport {
        would_refuse,
        enforced: Some(enforced),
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
    fn the_refusals_of_an_older_member_count_by_the_current_mode() {
        let mut report = TrafficReport::default();
        let mut period = PeriodReport::default();
        for (name, refused) in [("trial", 7), ("live", 2)] {
            let mut limit = LimitCounts::default();
            limit.name = name.into();
            limit.total = CheckCounts::new(1, refused, 0);
            report.limits.push(limit);
            let mut key = KeyCounts::default();
            key.limit = name.into();
            key.refused = refused;
            period.refused.push(RefusedKey {
                key,
                ..RefusedKey::default()
            });
        }
        report.period = Some(period);
        let mut gathered = [(NodeId::new("n2").unwrap(), Ok(report))];
        let body = json!(ClusterTrafficBody::new(
            &mut gathered,
            0,
            5_000,
            &|_, name| name == "trial"
        ));
        for (pointer, expected) in [
            ("/refused_keys/0/refused", 7),
            ("/would_refuse/total", 7),
            ("/would_refuse/keys/0/refused", 7),
            ("/enforced/refused_keys/0/refused", 2),
            ("/enforced/limits/1/total/refused", 0),
        ] {
            assert_eq!(body.pointer(pointer), Some(&json!(expected)), "{pointer}");
        }
        assert_eq!(body["would_refuse"]["inferred"], json!(["n2"]));
    }
}
