//! Renders metrics in the OpenMetrics and Prometheus text formats.
//!
//! Names are `tollgate_<subsystem>_<noun>_<unit>`; the encoder adds `_total` to counters. Label
//! values come only from the configuration, member ids and enums, and never from keys.
//!
//! The help texts are the rows of `docs/reference/metrics.md`, so each names its metric's labels.

mod cluster;
mod scrape;

use std::{fmt, sync::Arc};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet, prometheus_text, text},
    metrics::MetricType,
    registry::Registry,
};
use tollgate_cluster::snapshot::LimitSnapshot;
use tollgate_wire::identity::Phase;

pub(crate) use self::scrape::{Format, Scrapes};
use crate::{
    front_end::RequestBudget,
    operator::{Metrics, Operator, ProtocolCount},
};

/// The names of the policy file's reload metrics.
const POLICY_RELOADS: [&str; 3] = [
    "tollgate_policies_reloads",
    "tollgate_policies_reload_failures",
    "tollgate_policies_rejected",
];

const POLICY_RELOADS_HELP: [&str; 3] = [
    "Successful policy reloads",
    "Failed policy reloads",
    "1 while a policy file is rejected, and the last good one applies",
];

/// The names of the certificates' reload metrics.
const CERTIFICATE_RELOADS: [&str; 3] = [
    "tollgate_certificates_reloads",
    "tollgate_certificates_reload_failures",
    "tollgate_certificates_rejected",
];

const CERTIFICATE_RELOADS_HELP: [&str; 3] = [
    "Successful certificate reloads",
    "Failed certificate reloads",
    "1 while a certificate, key or CA file is rejected, and the last good one applies",
];

/// The numbers that the HTTP server collects for a scrape.
#[derive(Debug)]
pub(crate) struct Counts {
    /// HTTP responses, by endpoint and status.
    pub(crate) requests: Vec<(&'static str, String, u64)>,
    pub(crate) protocols: Vec<ProtocolCount>,
    /// The cluster's warnings, by kind.
    pub(crate) warnings: Vec<(&'static str, u64)>,
}

/// The metrics of Envoy's rules, which a lean build lacks.
pub(crate) trait RuleMetrics: fmt::Debug + Send + Sync {
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result;
}

/// Renders all metrics.
pub(crate) fn render(
    format: Format,
    operator: &dyn Operator,
    counts: Counts,
    envoy: Option<Arc<dyn RuleMetrics>>,
    budget: RequestBudget,
) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Scrape {
        metrics: operator.metrics(),
        counts,
        envoy,
        budget,
    }));
    let mut out = String::new();
    let written = match format {
        Format::OpenMetrics => text::encode(&mut out, &registry),
        Format::Prometheus => prometheus_text::encode(&mut out, &registry),
    };
    debug_assert!(written.is_ok(), "writing to a String cannot fail");
    out
}

/// The values of one scrape.
#[derive(Debug)]
struct Scrape {
    metrics: Metrics,
    counts: Counts,
    envoy: Option<Arc<dyn RuleMetrics>>,
    budget: RequestBudget,
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let status = &self.metrics.status;
        self.encode_limits(&mut encoder)?;
        self.encode_store(&mut encoder)?;
        self.encode_memory(&mut encoder)?;
        self.encode_cluster(&mut encoder)?;
        self.encode_reloads(&mut encoder)?;
        self.encode_owner(&mut encoder)?;
        cluster::encode_replication(&self.metrics, &mut encoder)?;
        cluster::encode_peers(status, &mut encoder)?;
        cluster::encode_connectivity(status, &mut encoder)?;
        cluster::encode_persistence(status, &mut encoder)?;
        cluster::encode_overrides(&status.overrides, &mut encoder)?;
        if let Some(events) = &self.metrics.events {
            cluster::encode_events(events, &mut encoder)?;
        }
        cluster::encode_warnings(&self.counts.warnings, &mut encoder)?;
        cluster::encode_forwarding(status, &mut encoder)?;
        self.encode_protocols(&mut encoder)?;
        if let Some(rules) = &self.envoy {
            rules.encode(&mut encoder)?;
        }
        let mut requests = Family::counter(
            &mut encoder,
            "tollgate_http_requests",
            "HTTP responses, by `call` (the route, such as `check` or `forward_auth`) and \
             `status` (`other` if rare)",
        )?;
        for (call, status, count) in &self.counts.requests {
            requests.value(&[("call", *call), ("status", status)], *count)?;
        }
        let mut build = Family::gauge(
            &mut encoder,
            "tollgate_build_info",
            "Always 1, with the label `version`",
        )?;
        build.value(&[("version", self.metrics.version)], 1)
    }
}

impl Scrape {
    fn encode_limits(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut checks = Family::counter(
            encoder,
            "tollgate_limit_checks",
            "Decisions without peeks, by `policy`, `limit`, `outcome` (`allowed` or `refused`) \
             and `decided_by`",
        )?;
        for limit in &self.metrics.limits {
            let outcomes = [("allowed", &limit.allowed), ("refused", &limit.refused)];
            for (outcome, counts) in outcomes {
                for (decided_by, count) in counts {
                    let decided_by = ("decided_by", decided_by.as_str());
                    let [policy, name] = labels_of(limit);
                    checks.value(&[policy, name, ("outcome", outcome), decided_by], *count)?;
                }
            }
        }
        let mut refusals = Family::counter(
            encoder,
            "tollgate_limit_refusals",
            "Refusals, including those in shadow mode, by `policy`, `limit` and `reason`",
        )?;
        for limit in &self.metrics.limits {
            let reasons = (limit.reasons.iter()).map(|(reason, count)| (reason.as_str(), *count));
            for (reason, count) in reasons.chain([("invalid_request", limit.invalid)]) {
                let [policy, name] = labels_of(limit);
                refusals.value(&[policy, name, ("reason", reason)], count)?;
            }
        }
        let mut skipped = Family::counter(
            encoder,
            "tollgate_limit_skipped",
            "Checks that skipped a limit because a key attribute was absent, by `policy` and \
             `limit`",
        )?;
        for limit in &self.metrics.limits {
            skipped.value(&labels_of(limit), limit.skipped)?;
        }
        let help = "Decisions that another node made, by `policy` and `limit`";
        let mut remote = Family::counter(encoder, "tollgate_limit_remote_checks", help)?;
        for limit in &self.metrics.limits {
            remote.value(&labels_of(limit), limit.remote)?;
        }
        let help = "Checks that a limit in shadow mode would have refused, by `policy` and \
            `limit`";
        let mut shadow = Family::counter(encoder, "tollgate_limit_shadow_refusals", help)?;
        for limit in &self.metrics.limits {
            shadow.value(&labels_of(limit), limit.shadow_refusals)?;
        }
        Ok(())
    }

    fn encode_protocols(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Calls answered, by `protocol`: `http`, `http3`, `grpc` or `redis`";
        let mut calls = Family::counter(encoder, "tollgate_protocol_calls", help)?;
        for count in &self.counts.protocols {
            calls.value(&[("protocol", count.protocol)], count.calls)?;
        }
        let help = "Calls that failed, by `protocol`; a refusal is not an error";
        let mut errors = Family::counter(encoder, "tollgate_protocol_errors", help)?;
        for count in &self.counts.protocols {
            errors.value(&[("protocol", count.protocol)], count.errors)?;
        }
        let help = "Requests that clients admitted without a check, as reported to this node";
        Family::counter(encoder, "tollgate_unchecked_requests", help)?
            .value(&[], self.metrics.unchecked_requests)?;
        let help = "Admissions that were rolled back because the caller cancelled the check";
        Family::counter(encoder, "tollgate_withdrawn_admissions", help)?
            .value(&[], self.metrics.withdrawn_admissions)?;
        let help = "Adjustments that this node dropped, and stalls or partitions in which it may \
            have counted a request twice";
        Family::counter(encoder, "tollgate_lost_adjustments", help)?
            .value(&[], self.metrics.node.lost_adjustments)?;
        let help = "Memory reserved for buffered requests, on all listeners";
        Family::gauge(encoder, "tollgate_request_budget_used_bytes", help)?
            .value(&[], self.budget.used_bytes() as u64)?;
        let help = "Requests refused because the request budget was exhausted";
        Family::counter(encoder, "tollgate_request_budget_refusals", help)?
            .value(&[], self.budget.refusals())
    }

    fn encode_store(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let store = &self.metrics.node.store;
        for (name, help, value) in [
            (
                "tollgate_store_keys",
                "Counters of the keys that this node owns",
                store.keys,
            ),
            (
                "tollgate_store_used_bytes",
                "Memory used by counters",
                store.bytes,
            ),
            (
                "tollgate_store_limit_bytes",
                "Memory budget for counters",
                store.max_bytes,
            ),
        ] {
            Family::gauge(encoder, name, help)?.value(&[], value)?;
        }
        let mut evictions = Family::counter(
            encoder,
            "tollgate_store_evictions",
            "Counters evicted, by `kind`: `expired` (normal), `live` (memory is low) or \
             `at_limit` (a spent limit was reset; raise `max_memory_mb`)",
        )?;
        evictions.value(&[("kind", "expired")], store.expired)?;
        evictions.value(&[("kind", "live")], store.evicted)?;
        evictions.value(&[("kind", "at_limit")], store.evicted_at_limit)
    }

    fn encode_memory(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Memory of counters and replicas, by `policy` and `limit`; removed limits \
            count as `unknown`";
        let mut bytes = Family::gauge(encoder, "tollgate_limit_memory_bytes", help)?;
        for ((policy, limit), memory) in &self.metrics.limit_memory {
            bytes.value(&[("policy", policy), ("limit", limit)], memory.bytes as u64)?;
        }
        let help = "Live counters evicted, by `policy` and `limit`";
        let mut evictions = Family::counter(encoder, "tollgate_limit_evictions", help)?;
        for ((policy, limit), memory) in &self.metrics.limit_memory {
            evictions.value(&[("policy", policy), ("limit", limit)], memory.evicted)?;
        }
        let receipts = self.metrics.node.receipts;
        let help = "Memory of used decision IDs; a burst can exceed the budget harmlessly";
        Family::gauge(encoder, "tollgate_receipts_used_bytes", help)?
            .value(&[], receipts.bytes as u64)?;
        let help = "Memory budget for used decision IDs";
        Family::gauge(encoder, "tollgate_receipts_limit_bytes", help)?
            .value(&[], receipts.max_bytes as u64)?;
        let help = "Used decision IDs forgotten for lack of memory; IDs of that age are rejected";
        Family::counter(encoder, "tollgate_receipts_forgotten", help)?
            .value(&[], receipts.forgotten)
    }

    fn encode_cluster(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut members = Family::gauge(
            encoder,
            "tollgate_cluster_members",
            "Members in this node's view, by `phase`; nodes disagree in a partition",
        )?;
        for (name, phase) in [
            ("joining", Phase::Joining),
            ("active", Phase::Active),
            ("leaving", Phase::Leaving),
        ] {
            let all = self.metrics.status.members.iter();
            let count = all.filter(|member| member.identity.phase == phase).count();
            members.value(&[("phase", name)], count as u64)?;
        }
        let switches = self.metrics.status.switches;
        let name = "tollgate_switch_on";
        let help = "1 if a `switch` is on: `kill` (the bypass) or `shadow`";
        let mut on = Family::gauge(encoder, name, help)?;
        on.value(&[("switch", "kill")], switches.kill.into())?;
        on.value(&[("switch", "shadow")], switches.shadow.into())
    }

    fn encode_reloads(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let metrics = &self.metrics;
        for (names, help, file) in [
            (POLICY_RELOADS, POLICY_RELOADS_HELP, &metrics.policies),
            (
                CERTIFICATE_RELOADS,
                CERTIFICATE_RELOADS_HELP,
                &metrics.certificates,
            ),
        ] {
            let ([reloads, failures, rejected], [reloads_help, failures_help, rejected_help]) =
                (names, help);
            Family::counter(encoder, reloads, reloads_help)?.value(&[], file.reloads)?;
            Family::counter(encoder, failures, failures_help)?.value(&[], file.failures)?;
            Family::gauge(encoder, rejected, rejected_help)?.value(&[], file.is_rejected.into())?;
        }
        let help = "1 if this node renews its own certificate from a cluster secret";
        Family::gauge(encoder, "tollgate_certificate_renews", help)?
            .value(&[], self.metrics.renews_certificate.into())?;
        if !self.metrics.listener_certificates.is_empty() {
            let name = "tollgate_listener_certificate_remaining_seconds";
            let help = "Time until the certificate of a `listener`, or its issuer, expires";
            let mut family = Family::gauge(encoder, name, help)?;
            for (listener, remaining) in &self.metrics.listener_certificates {
                family.float(&[("listener", listener)], *remaining)?;
            }
        }
        let name = "tollgate_certificate_remaining_seconds";
        let help = "Time until this node's certificate expires; negative after expiry";
        let remaining = self.metrics.certificate_remaining_seconds;
        Family::gauge(encoder, name, help)?.float(&[], remaining)
    }

    fn encode_owner(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let node = &self.metrics.node;
        let counters = &node.counters;
        let name = "tollgate_owner_checks";
        let help = "Checks received from peers, by `outcome`: `decided`, `repeated` (a retry), \
            `not_owner` (normal while rebalancing) or `too_late` (this node was slow)";
        let mut checks = Family::counter(encoder, name, help)?;
        for (outcome, count) in [
            ("decided", &counters.decided_for_peers),
            ("repeated", &counters.repeated),
            ("not_owner", &counters.not_owner),
            ("too_late", &counters.too_late),
        ] {
            checks.value(&[("outcome", outcome)], count.value())?;
        }
        let name = "tollgate_owner_refunds";
        let help = "Charges rolled back because another limit refused the check";
        Family::counter(encoder, name, help)?.value(&[], counters.rollbacks.value())?;
        let name = "tollgate_degraded_admissions";
        let help = "Admissions, one for each limit, made while counts may have been missing";
        Family::counter(encoder, name, help)?.value(&[], counters.degraded_admissions.value())?;
        let name = "tollgate_degraded_decisions";
        let help = "Decisions that this node made and flagged `degraded`, including refusals and \
            peeks, by `cause`";
        let mut degraded = Family::counter(encoder, name, help)?;
        for (cause, count) in &node.degraded_decisions {
            degraded.value(&[("cause", cause.name())], *count)?;
        }
        let name = "tollgate_fallback_keys";
        let help = "Keys that the local fallback counts";
        Family::gauge(encoder, name, help)?.value(&[], node.fallback_keys)?;
        let name = "tollgate_node_pauses";
        let help = "Pauses from CPU starvation or a suspended machine";
        Family::counter(encoder, name, help)?.value(&[], counters.stalls.value())?;
        let name = "tollgate_log_dropped_lines";
        let help = "Log lines dropped because standard error was blocked or failed";
        Family::counter(encoder, name, help)?.value(&[], self.metrics.dropped_log_lines)
    }
}

fn labels_of(limit: &LimitSnapshot) -> [(&str, &str); 2] {
    [("policy", &limit.policy), ("limit", &limit.limit)]
}

/// Writes one metric: its HELP and TYPE lines, then a sample for each set of labels.
pub(crate) struct Family<'e> {
    encoder: prometheus_client::encoding::MetricEncoder<'e>,
    kind: Kind,
}

enum Kind {
    Counter,
    Gauge,
}

impl<'e> Family<'e> {
    pub(crate) fn counter(
        encoder: &'e mut DescriptorEncoder<'_>,
        name: &'e str,
        help: &str,
    ) -> Result<Self, fmt::Error> {
        let encoder = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        let kind = Kind::Counter;
        Ok(Self { encoder, kind })
    }

    fn gauge(
        encoder: &'e mut DescriptorEncoder<'_>,
        name: &'e str,
        help: &str,
    ) -> Result<Self, fmt::Error> {
        let encoder = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        let kind = Kind::Gauge;
        Ok(Self { encoder, kind })
    }

    /// Writes a floating-point sample of a gauge.
    fn float(&mut self, labels: &[(&str, &str)], value: f64) -> fmt::Result {
        self.encoder.encode_family(&labels)?.encode_gauge(&value)
    }

    pub(crate) fn value(&mut self, labels: &[(&str, &str)], value: u64) -> fmt::Result {
        let mut encoder = self.encoder.encode_family(&labels)?;
        match self.kind {
            Kind::Counter => encoder.encode_counter::<NoLabelSet, _, u64>(&value, None),
            Kind::Gauge => encoder.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX)),
        }
    }
}
