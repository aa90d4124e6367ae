//! What `tollgate top` knows of the cluster after one refresh.

use serde::Deserialize;
use tollgate_api::{ClusterWarnings, TenantsBody, UnmatchedChecks};
use tollgate_logs::format::{grouped, printable};

use crate::command::api_bodies::{ClusterResponse, advice_lines, pause_lines, warning_lines};

pub(super) const WOULD_REFUSE_HEADING: &str = "would refuse in 24h";
pub(super) const TENANT_HEADINGS: [&str; 5] = [
    "budget and tenant",
    "weight",
    "units/min",
    "refused in 1h",
    "remaining",
];

/// The responses of one refresh.
#[derive(Debug, Deserialize)]
pub(super) struct Snapshot {
    pub(super) cluster: ClusterResponse,
    pub(super) traffic: Traffic,
    pub(super) warnings: ClusterWarnings,
    pub(super) tenants: Option<TenantsBody>,
}

/// The response to `GET /v1/cluster/traffic`.
#[derive(Debug, Deserialize)]
pub(super) struct Traffic {
    pub(super) members: Vec<MemberRates>,
    pub(super) missing: Vec<MissingMember>,
    pub(super) per_second: Rates,
    pub(super) limits: Vec<LimitRates>,
    pub(super) hottest: Vec<KeyRates>,
    pub(super) refused_keys: Vec<RefusedKey>,
    #[serde(default)]
    pub(super) skipped: Vec<SkippedChecks>,
    #[serde(default)]
    pub(super) would_refuse: WouldRefuse,
}

/// The refusals in shadow mode of the last 24 hours.
#[derive(Debug, Default, Deserialize)]
pub(super) struct WouldRefuse {
    per_second: f64,
    total: u64,
    pub(super) limits: Vec<LimitRates>,
    pub(super) keys: Vec<RefusedKey>,
    unseparated: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct MemberRates {
    pub(super) id: String,
    pub(super) per_second: Rates,
}

#[derive(Debug, Deserialize)]
pub(super) struct MissingMember {
    id: String,
    reason: String,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct LimitRates {
    pub(super) policy: String,
    pub(super) name: String,
    pub(super) per_second: Rates,
    #[serde(default)]
    pub(super) total: Totals,
}

#[derive(Debug, Deserialize)]
pub(super) struct KeyRates {
    pub(super) policy: String,
    pub(super) limit: String,
    pub(super) key: String,
    pub(super) checks_per_second: f64,
    pub(super) refused_per_second: f64,
}

#[derive(Debug, Deserialize)]
pub(super) struct RefusedKey {
    pub(super) policy: String,
    pub(super) limit: String,
    pub(super) key: String,
    pub(super) refused: u64,
    pub(super) idle_ms: u64,
}

#[derive(Debug, Deserialize)]
pub(super) struct SkippedChecks {
    pub(super) policy: String,
    pub(super) name: String,
    pub(super) share: f64,
}

/// Checks per second.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(super) struct Rates {
    pub(super) admitted: f64,
    pub(super) refused: f64,
    pub(super) by_fallback: f64,
}

/// Checks in the period.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(super) struct Totals {
    pub(super) admitted: u64,
    pub(super) refused: u64,
}

impl Snapshot {
    pub(super) fn unmatched(&self) -> impl Iterator<Item = &UnmatchedChecks> {
        self.warnings.unmatched.iter()
    }

    pub(super) fn advice(&self) -> Vec<String> {
        advice_lines(&self.warnings)
    }

    pub(super) fn pauses(&self) -> Vec<String> {
        pause_lines(&self.warnings)
    }

    /// A row for each shared bucket, followed by those of its tenants. The names are not escaped.
    pub(super) fn tenant_rows(&self) -> Vec<[String; 5]> {
        let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), grouped);
        let mut rows = Vec::new();
        for bucket in self.tenants.iter().flat_map(|body| &body.buckets) {
            let name = format!("{}/{} {}", bucket.policy, bucket.limit, bucket.key);
            let rate = number(bucket.units_per_minute);
            let remaining = bucket.remaining.zip(bucket.capacity);
            let remaining =
                remaining.map(|(left, all)| format!("{} of {}", grouped(left), grouped(all)));
            rows.push([
                name,
                String::new(),
                rate,
                String::new(),
                remaining.unwrap_or_default(),
            ]);
            rows.extend(bucket.tenants.iter().map(|tenant| {
                let name = Some(tenant.tenant.as_str()).filter(|name| !name.is_empty());
                [
                    format!("  {}", name.unwrap_or("checks without a tenant")),
                    grouped(tenant.weight.into()),
                    number(tenant.units_per_minute),
                    grouped(tenant.refused),
                    String::new(),
                ]
            }));
        }
        rows
    }

    /// The problems that the node reports, escaped for a terminal.
    pub(super) fn warnings(&self) -> Vec<String> {
        warning_lines(&self.warnings)
    }
}

impl Traffic {
    /// Names the members whose traffic is missing, if there are any.
    pub(super) fn exclusions(&self) -> Option<String> {
        let missing = self.missing.iter();
        let missing: Vec<_> = missing
            .map(|it| format!("{} ({})", it.id, it.reason))
            .collect();
        (!missing.is_empty()).then(|| format!("excluded from the totals: {}", missing.join(", ")))
    }
}

impl WouldRefuse {
    /// One line for a terminal; `None` if there were no such refusals.
    pub(super) fn summary(&self) -> Option<String> {
        let rate = format_rate(self.per_second);
        let total = grouped(self.total);
        let mut line = format!("shadow mode would refuse {rate}/s, {total} in 24h");
        if !self.unseparated.is_empty() {
            let members = printable(&self.unseparated.join(", "));
            line = format!("{line}; on {members}, they are listed as refused");
        }
        (self.total > 0 || !self.limits.is_empty()).then_some(line)
    }
}

impl Rates {
    pub(super) fn checks(self) -> f64 {
        self.admitted + self.refused
    }
}

pub(super) fn format_rate(rate: f64) -> String {
    if rate < 10.0 {
        format!("{rate:.1}")
    } else {
        format!("{rate:.0}")
    }
}
