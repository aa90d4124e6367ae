//! The results of a backtest. Serde renders them as JSON, `text` as text and `html` as a page.

mod html;
mod text;

use serde::{Serialize, Serializer};
use tollgate_limit::{CostSource, Counted, Limit, Nanos, Rule};
use tollgate_store::StoreStats;

use super::{
    alternatives::{Scale, units_per_window},
    expectation::Expectations,
    input::LogSummary,
    plan::Plan,
    tally::{
        LimitTally, PolicyTally,
        coverage::Coverage,
        peaks::{Bucket, Peaks},
        request_groups::RequestGroups,
        tenants::TenantSum,
        timeline::Timeline,
    },
};
use crate::format::{format_time, grouped, per_period, percent, requests};

/// The number of most refused keys that are listed for each limit.
const SHOWN_KEYS: usize = 10;
/// The column headings of [`LimitSnapshot::tenant_rows`].
const TENANT_HEADINGS: [&str; 6] = [
    "tenant",
    "weight",
    "requested",
    "admitted",
    "of its demand",
    "share",
];
/// The number of tenants that the text and the page list for each limit.
const SHOWN_TENANTS: usize = 20;

/// The results of a backtest. `Display` renders them as text, and `Serialize` as JSON.
#[derive(Debug, Serialize)]
pub struct Report {
    log: LogSummary,
    policies: Vec<PolicyReport>,
    counters: Counters,
    /// Whether any cost can differ from 1. Only then are units shown beside requests.
    #[serde(skip)]
    has_costs: bool,
    /// The limits that refused more than the allowed share of their requests.
    exceeded: Vec<String>,
    /// One warning for each limit that uses attributes that no request has.
    attribute_warnings: Vec<String>,
    /// Whether the notes may list the log's fields.
    #[serde(skip)]
    lists_fields: bool,
    /// The results of a policy test.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expectations: Option<Expectations>,
}

/// The size of the counter store, and its evictions.
#[derive(Debug, Serialize)]
struct Counters {
    keys: u64,
    max_bytes: u64,
    evicted: u64,
    evicted_at_limit: u64,
    /// The counters of the alternatives that were evicted.
    alternatives_evicted: u64,
}

/// The results of one policy.
#[derive(Debug, Serialize)]
struct PolicyReport {
    name: String,
    admitted: u64,
    refused: u64,
    /// The admitted requests that a limit in shadow mode would refuse.
    would_refuse: u64,
    faulty: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    fault: Option<String>,
    limits: Vec<LimitSnapshot>,
    /// The concurrency limits, which logs cannot evaluate.
    skipped: Vec<String>,
}

/// The results of one limit.
#[derive(Debug, Serialize)]
struct LimitSnapshot {
    name: String,
    algorithm: &'static str,
    caveats: Vec<Caveat>,
    capacity: u64,
    #[serde(rename = "window_ms", serialize_with = "millis")]
    window: Nanos,
    admitted: u64,
    refused: u64,
    /// The part of `refused` that is not enforced, because the limit is in shadow mode.
    would_refuse: u64,
    admitted_units: u64,
    refused_units: u64,
    refused_share: f64,
    /// The results at half and at twice its size.
    alternatives: Vec<Alternative>,
    #[serde(skip)]
    units_per_window: u64,
    /// Whether it has `fair_by`.
    #[serde(skip)]
    is_shared: bool,
    /// The attributes that it counts by.
    key: Vec<String>,
    most_refused: Vec<KeyReport>,
    /// What each key in `most_refused` asked for.
    most_refused_requests: Vec<RequestGroups>,
    most_refused_exact: bool,
    /// The keys that responses got banned, each with those responses.
    #[serde(skip)]
    bans: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tenants: Vec<TenantSum>,
    busiest_minute: Option<MinuteReport>,
    peaks: Vec<PeakReport>,
    #[serde(skip)]
    timeline: Timeline,
    #[serde(skip)]
    why_unused: String,
}

/// What a limit would refuse at another size, with the policy's other limits unchanged.
#[derive(Debug, Serialize)]
struct Alternative {
    scale: Scale,
    limit: u64,
    refused: u64,
    refused_share: f64,
}

/// A reason why a live limit would refuse less than the report shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Caveat {
    /// The limit is in shadow mode.
    InShadow,
    /// The limit counts failures, and no statuses were given for them.
    CountsFailures,
}

/// A key and how often it was refused.
#[derive(Debug, Serialize)]
struct KeyReport {
    values: Vec<String>,
    refused: u64,
    too_high_by: u64,
}

/// The minute with the most requests.
#[derive(Debug, Serialize)]
struct MinuteReport {
    start: String,
    requests: u64,
}

/// The distribution of peak demand over keys, for one period.
#[derive(Debug, Serialize)]
struct PeakReport {
    #[serde(rename = "period_ms", serialize_with = "millis")]
    period: Nanos,
    keys: u64,
    exact: bool,
    p90: u64,
    p99: u64,
    p999: u64,
    most: u64,
    #[serde(skip)]
    histogram: Vec<Bucket>,
    /// The limit, if it applies to this period.
    #[serde(skip)]
    limit: Option<u64>,
}

impl Report {
    /// Builds the report. A limit whose refused share is above `max_refused_share` is listed as exceeded.
    pub(super) fn new(
        log: LogSummary,
        (plans, tallies): (&[Plan], &[PolicyTally]),
        stats: &StoreStats,
        max_refused_share: Option<f64>,
    ) -> Self {
        let policies: Vec<_> = plans
            .iter()
            .zip(tallies)
            .map(|(plan, tally)| PolicyReport::new(plan, tally))
            .collect();
        let mut exceeded = Vec::new();
        for policy in &policies {
            let above = |limit: &&LimitSnapshot| {
                max_refused_share.is_some_and(|max| limit.refused_share > max)
            };
            let names = policy.limits.iter().filter(above);
            exceeded.extend(names.map(|limit| format!("{}/{}", policy.name, limit.name)));
        }
        Self {
            attribute_warnings: plans
                .iter()
                .zip(tallies)
                .flat_map(|(plan, tally)| plan.limits().iter().zip(&tally.coverage))
                .filter_map(|(limit, coverage)| coverage.warning(limit))
                .collect(),
            lists_fields: !log.fields.is_empty(),
            has_costs: log.has_costs || plans.iter().any(has_own_cost),
            log,
            policies,
            counters: Counters {
                keys: stats.keys,
                max_bytes: stats.max_bytes,
                evicted: stats.evicted,
                evicted_at_limit: stats.evicted_at_limit,
                alternatives_evicted: 0,
            },
            exceeded,
            expectations: None,
        }
    }

    /// Records the evictions in the store of the alternatives.
    pub(super) const fn with_alternatives(mut self, stats: &StoreStats) -> Self {
        self.counters.alternatives_evicted = stats.evicted.saturating_add(stats.evicted_at_limit);
        self
    }

    /// Whether a limit refused more than the allowed share of its requests.
    pub const fn is_exceeded(&self) -> bool {
        !self.exceeded.is_empty()
    }

    /// Whether a row of a policy test got another decision than it expects.
    pub fn has_mismatch(&self) -> bool {
        self.expectations
            .as_ref()
            .is_some_and(|rows| rows.failed > 0)
    }

    /// Says whether the log's statuses have decided what the limits count.
    pub(super) fn note_statuses(&mut self, plans: &[Plan], has_failure_statuses: bool) {
        for limit in self
            .policies
            .iter_mut()
            .flat_map(|policy| &mut policy.limits)
        {
            limit
                .caveats
                .retain(|caveat| *caveat != Caveat::CountsFailures || !has_failure_statuses);
        }
        let needs_status = has_failure_statuses
            || plans
                .iter()
                .flat_map(Plan::limits)
                .any(|limit| limit.counts_responses() || limit.refunds_responses());
        if needs_status && !self.log.has_statuses {
            let warning = "no request in the log has a status, so no response was reported. If a field holds it, pass --field status=FIELD.";
            self.attribute_warnings.push(warning.to_owned());
        }
    }

    /// One warning for each limit that uses attributes that no request has.
    pub fn attribute_warnings(&self) -> &[String] {
        &self.attribute_warnings
    }

    /// Omits [`Self::fields_hint`] from the text, for a caller that prints the hint itself.
    pub const fn omit_fields_hint(&mut self) {
        self.lists_fields = false;
    }

    /// Whether no limit admitted or refused any request.
    pub fn decided_nothing(&self) -> bool {
        self.limits().all(LimitSnapshot::is_unused)
    }

    /// Lists the log's fields, for when a limit did not find its attributes.
    pub fn fields_hint(&self) -> String {
        format!(
            "The log has these fields: {}. Map one to an attribute with --field ATTRIBUTE=FIELD.",
            self.log.fields.join(", ")
        )
    }

    fn has_shadow(&self) -> bool {
        self.limits().any(LimitSnapshot::is_in_shadow)
    }

    /// The limits for a reader: those that refused most come first, and equal ones keep the order of the file.
    fn ranked_limits(&self) -> Vec<(&PolicyReport, &LimitSnapshot)> {
        let mut limits = Vec::new();
        for policy in &self.policies {
            limits.extend(policy.limits.iter().map(|limit| (policy, limit)));
        }
        limits.sort_by_key(|(_, limit)| std::cmp::Reverse(limit.refused));
        limits
    }

    fn limits(&self) -> impl Iterator<Item = &LimitSnapshot> {
        self.policies.iter().flat_map(|policy| &policy.limits)
    }
}

impl PolicyReport {
    fn new(plan: &Plan, tally: &PolicyTally) -> Self {
        let mut limits = Vec::new();
        let mut skipped = Vec::new();
        for ((limit, tally), coverage) in
            plan.limits().iter().zip(&tally.limits).zip(&tally.coverage)
        {
            match tally {
                Some(tally) => limits.push(LimitSnapshot::new(limit, tally, coverage)),
                None if limit.is_concurrency() => skipped.push(limit.name().to_owned()),
                None => {}
            }
        }
        Self {
            name: plan.policy().to_owned(),
            admitted: tally.admitted,
            refused: tally.refused,
            would_refuse: tally.would_refuse,
            faulty: tally.faulty,
            fault: tally.fault.clone(),
            limits,
            skipped,
        }
    }

    /// The sentence that a report opens with.
    fn answer(&self) -> String {
        let name = &self.name;
        let invalid = match self.faulty {
            0 => String::new(),
            count => format!(" It rejects {} as invalid.", requests(count)),
        };
        if self.limits.iter().all(LimitSnapshot::is_unused) {
            return format!("Policy {name} limits no request in the log.{invalid}");
        }
        let total = self.admitted.saturating_add(self.refused);
        let [enforced, shadow] = [self.refused, self.would_refuse].map(|count| {
            let percent = percent(share(count, total - count));
            format!("{percent}: {} of {}", grouped(count), requests(total))
        });
        if self.limits.iter().all(LimitSnapshot::is_in_shadow) {
            format!("Policy {name} is in shadow mode, and would refuse {shadow}.{invalid}")
        } else if self.limits.iter().any(LimitSnapshot::is_in_shadow) {
            format!(
                "Policy {name} refuses {enforced}. Its shadow limits would refuse another {shadow}.{invalid}"
            )
        } else {
            format!("Policy {name} would refuse {enforced}.{invalid}")
        }
    }
}

impl LimitSnapshot {
    fn is_in_shadow(&self) -> bool {
        self.caveats.contains(&Caveat::InShadow)
    }

    /// The heading of a column of its refusals.
    fn refused_heading(&self) -> &'static str {
        if self.is_in_shadow() {
            "would refuse"
        } else {
            "refused"
        }
    }

    /// The column headings of [`Self::sizes`].
    fn size_headings(&self) -> [&'static str; 4] {
        ["size", "limit", self.refused_heading(), "share"]
    }

    /// What each most refused key asked for. Empty if the log has no paths.
    fn asked_for(&self) -> Vec<String> {
        let keys = self.most_refused.iter().zip(&self.most_refused_requests);
        let texts = Vec::from_iter(
            keys.map(|(key, groups)| groups.describe(key.refused - key.too_high_by)),
        );
        if texts.iter().all(String::is_empty) {
            Vec::new()
        } else {
            texts
        }
    }

    const fn is_unused(&self) -> bool {
        self.admitted == 0 && self.refused == 0
    }

    fn new(limit: &Limit, tally: &LimitTally, coverage: &Coverage) -> Self {
        let most_refused = tally.most_refused.top(SHOWN_KEYS);
        let (admitted, refused) = (tally.admitted, tally.refused);
        Self {
            name: limit.name().to_owned(),
            algorithm: tally.rule.algorithm.name(),
            caveats: caveats(limit, tally),
            capacity: tally.rule.capacity(),
            window: tally.rule.window().span(),
            admitted: admitted.requests,
            refused: refused.requests,
            would_refuse: if tally.rule.is_enforced() {
                0
            } else {
                refused.requests
            },
            admitted_units: admitted.units,
            refused_units: refused.units,
            refused_share: share(refused.requests, admitted.requests),
            alternatives: alternatives(tally),
            units_per_window: units_per_window(&tally.rule),
            is_shared: limit.fair_share().is_some(),
            key: limit.key().to_vec(),
            most_refused_requests: Vec::from_iter(
                most_refused.iter().map(|key| key.requests.clone()),
            ),
            most_refused: most_refused
                .into_iter()
                .map(|key| KeyReport {
                    values: key.values,
                    refused: key.refused,
                    too_high_by: key.too_high_by,
                })
                .collect(),
            bans: describe_bans(tally),
            most_refused_exact: tally.most_refused.is_exact(),
            tenants: tally.tenants.ranked(),
            busiest_minute: tally
                .busiest
                .busiest()
                .map(|(start, requests)| MinuteReport {
                    start: format_time(start),
                    requests,
                }),
            peaks: tally
                .peaks
                .iter()
                .filter_map(|peaks| PeakReport::new(peaks, &tally.rule))
                .collect(),
            timeline: tally.timeline.clone(),
            why_unused: coverage.why_unused(limit),
        }
    }

    /// The limit as the policy states it, and a bucket's size if that differs.
    fn size(&self) -> String {
        let rate = grouped(self.units_per_window);
        match self.capacity == self.units_per_window {
            true => rate,
            false => format!("{rate}, holds {}", grouped(self.capacity)),
        }
    }

    fn lacks_tenants(&self) -> bool {
        self.is_shared && !self.is_unused() && self.tenants.len() < 2
    }

    /// The tenants with the highest demand, and then the others together.
    fn tenant_rows(&self) -> Vec<[String; 6]> {
        let total = self
            .tenants
            .iter()
            .map(|sum| sum.admitted_units)
            .fold(0, u64::saturating_add);
        let (shown, rest) = self.tenants.split_at(self.tenants.len().min(SHOWN_TENANTS));
        let mut others = TenantSum::default();
        for sum in rest {
            others.add(sum.requested_units, sum.admitted_units);
        }
        let sums = shown.iter().chain((!rest.is_empty()).then_some(&others));
        sums.map(|sum| {
            [
                sum.tenant.as_deref().unwrap_or("(others)").to_owned(),
                sum.weight
                    .map(|weight| grouped(weight.into()))
                    .unwrap_or_default(),
                grouped(sum.requested_units),
                grouped(sum.admitted_units),
                percent(share(
                    sum.admitted_units,
                    sum.requested_units - sum.admitted_units,
                )),
                percent(share(sum.admitted_units, total - sum.admitted_units)),
            ]
        })
        .collect()
    }

    /// The name, limit, refusals and refused share of half the limit, the limit itself and twice the limit.
    fn sizes(&self) -> Vec<[String; 4]> {
        let row = |name: &str, limit, refused, share| {
            [
                name.to_owned(),
                grouped(limit),
                grouped(refused),
                percent(share),
            ]
        };
        let mut rows = vec![row(
            "as written",
            self.units_per_window,
            self.refused,
            self.refused_share,
        )];
        for it in &self.alternatives {
            match it.scale {
                Scale::Half => rows.insert(0, row("half", it.limit, it.refused, it.refused_share)),
                Scale::Twice => rows.push(row("twice", it.limit, it.refused, it.refused_share)),
            }
        }
        rows
    }
}

fn alternatives(tally: &LimitTally) -> Vec<Alternative> {
    let decided = tally.admitted.requests + tally.refused.requests;
    let counts = Scale::ALL.into_iter().zip(tally.refused_if_scaled);
    counts
        .map(|(scale, refused)| Alternative {
            scale,
            limit: units_per_window(&scale.rule(tally.rule)),
            refused,
            refused_share: share(refused, decided - refused),
        })
        .collect()
}

fn describe_bans(tally: &LimitTally) -> Vec<String> {
    let keys = tally.banned.top(usize::MAX);
    let mut lines = Vec::from_iter(keys.iter().take(SHOWN_KEYS).map(|key| {
        format!(
            "{} after {}",
            key.values.join(", "),
            key.requests.describe(0)
        )
    }));
    lines.extend(
        (keys.len() > SHOWN_KEYS)
            .then(|| format!("at least {} more keys", keys.len() - SHOWN_KEYS)),
    );
    lines
}

fn caveats(limit: &Limit, tally: &LimitTally) -> Vec<Caveat> {
    let in_shadow = (!tally.rule.is_enforced()).then_some(Caveat::InShadow);
    let failures = match limit.counted() {
        Counted::Requests => None,
        Counted::Failures => Some(Caveat::CountsFailures),
    };
    in_shadow.into_iter().chain(failures).collect()
}

impl PeakReport {
    fn new(peaks: &Peaks, rule: &Rule) -> Option<Self> {
        let limit = (peaks.period() == rule.window().span()).then(|| units_per_window(rule));
        let summary = peaks.summary(limit)?;
        Some(Self {
            limit,
            period: summary.period,
            keys: summary.keys,
            exact: summary.exact,
            p90: summary.p90,
            p99: summary.p99,
            p999: summary.p999,
            most: summary.most,
            histogram: summary.histogram,
        })
    }

    /// Describes the peaks in a sentence, as a guide to choosing the limit.
    fn describe(&self, has_costs: bool) -> String {
        let unit = if has_costs { " units" } else { "" };
        let period = per_period(self.period);
        if self.keys == 1 {
            let most = grouped(self.most);
            return format!("the only key peaks at {most}{unit} {period}");
        }
        let about = if self.exact { "" } else { "about " };
        // A share that leaves out no key would only repeat the maximum, which is often an abuser's.
        let quantiles = [
            (1_000, "99.9", self.p999),
            (100, "99", self.p99),
            (10, "90", self.p90),
        ];
        let mut quantiles = quantiles
            .into_iter()
            .filter(|(keys, ..)| self.keys >= *keys);
        let (keys, most) = (grouped(self.keys), grouped(self.most));
        let Some((_, share, peak)) = quantiles.next() else {
            return format!("the busiest of {keys} keys peaks at {most}{unit} {period}");
        };
        let next = quantiles
            .next()
            .map(|(_, share, peak)| format!(", {share} % within {}", grouped(peak)));
        format!(
            "{share} % of keys stay within {}{unit} {period}{} ({about}{keys} keys, maximum {most})",
            grouped(peak),
            next.unwrap_or_default(),
        )
    }
}

/// Whether any limit takes its cost from an attribute.
fn has_own_cost(plan: &Plan) -> bool {
    let mut limits = plan.limits().iter();
    limits.any(|limit| matches!(limit.cost_source(), CostSource::Attribute(_)))
}

/// `part / (part + rest)`, or 0 if both are 0.
#[expect(
    clippy::cast_precision_loss,
    reason = "a share needs no more than the 53 bits that are kept"
)]
fn share(part: u64, rest: u64) -> f64 {
    match part.saturating_add(rest) {
        0 => 0.0,
        all => part as f64 / all as f64,
    }
}

fn millis<S: Serializer>(span: &Nanos, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(span.ceil_millis())
}

#[cfg(test)]
mod tests;
