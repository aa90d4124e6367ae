//! The problems that a node finds by itself. Each text names the cause and the fix.

use std::net::IpAddr;

use tollgate_cluster::{Cause, MAX_CREDIT_ACCOUNTS};
use tollgate_limit::{CallerProblem, Nanos};
use tollgate_wire::peer::health::{CallerFinding, Finding, MEMBERS, WarningKind};

use super::Node;

/// How long lost adjustments are reported.
const LOSS_REPORTED_FOR_SECONDS: u64 = 600;
/// How long full tables of tenants are reported.
const EXHAUSTION_REPORTED_FOR: Nanos = Nanos::from_millis(60_000);

impl Node {
    /// This node's part of the cluster's warnings and advice.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let now = self.now();
        let status = self.status();
        let mut findings = Vec::new();
        let mut add = |kind: WarningKind, texts: Vec<String>| {
            findings.extend(texts.into_iter().map(|text| kind.finding(text)));
        };
        add(WarningKind::Node, status.connectivity_warnings());
        let evictions = self.memory.lock().limit_warnings(now);
        add(WarningKind::Evictions, evictions);
        add(WarningKind::Overrides, status.overrides.warnings());
        if let Some(mut persistence) = status.persistence {
            // Every restart restores counters before the node is ready.
            persistence.incomplete &= self.is_active() && self.is_restored();
            let texts = persistence.warnings(status.is_refused, &self.awaited_members());
            add(WarningKind::Persistence, texts);
        }
        findings.extend(self.quota_memory());
        findings.extend(self.full_credit_accounts());
        findings.extend(self.full_tenant_tables(now));
        findings.extend(self.lost_adjustments(now));
        findings.extend(self.fallback_decisions(now));
        findings.extend(self.degraded_causes().into_iter().map(degraded_responses));
        findings
    }

    /// Records one occurrence of a caller's problem. `caller` is `None` for the program in which this node is embedded.
    pub fn note_problem(&self, problem: CallerProblem, caller: Option<IpAddr>, cause: &str) {
        let problems = &self.local.activity.caller_problems;
        problems.record(self.now(), problem, caller, cause);
    }

    /// The problems of callers that have lasted, and have not ended.
    #[must_use]
    pub fn caller_findings(&self) -> Vec<CallerFinding> {
        self.local.activity.caller_problems.findings(self.now())
    }

    fn quota_memory(&self) -> Option<Finding> {
        let lasting_bytes = self.local.store.lasting_bytes() as u64;
        let max_bytes = self.config.max_memory_bytes;
        let text = self.memory.lock().quota_advice(lasting_bytes, max_bytes)?;
        Some(WarningKind::QuotaMemory.finding(text))
    }

    fn full_credit_accounts(&self) -> Option<Finding> {
        self.entry_node.credit().is_full().then(|| {
            WarningKind::NoCredit.finding(format!(
                "all {MAX_CREDIT_ACCOUNTS} credit accounts are in use on {MEMBERS}, so checks of further \
                 keys wait for their owners; set tolerance only on limits with fewer keys"
            ))
        })
    }

    fn full_tenant_tables(&self, now: Nanos) -> Option<Finding> {
        let age = now.saturating_sub(self.local.store.shares_exhausted_at()?);
        (age < EXHAUSTION_REPORTED_FOR).then(|| {
            WarningKind::FairShare.finding(format!(
                "the tables of tenants are full on {MEMBERS}, so some buckets are first come, first served; set \
                 fair_by only on limits with fewer keys, or add nodes"
            ))
        })
    }

    fn lost_adjustments(&self, now: Nanos) -> Option<Finding> {
        let age = now.saturating_sub(self.adjuster.backlog.losses.lock().logged_at?);
        (age.ceil_seconds() <= LOSS_REPORTED_FOR_SECONDS).then(|| {
            WarningKind::LostAdjustments.finding(format!(
                "adjustments or responses to peers may have been lost on {MEMBERS} in the last ten minutes, so some \
                 counts may be wrong; see the log, and check the members' CPU and network"
            ))
        })
    }

    fn fallback_decisions(&self, now: Nanos) -> Option<Finding> {
        (self.traffic.recent_checks(now).by_fallback > 0).then(|| {
            WarningKind::Fallback.finding(format!(
                "fallbacks decided checks on {MEMBERS} in the last 10 s, so counts are not exact; \
                 check the members' CPU and network, or raise check_deadline_ms"
            ))
        })
    }
}

/// Ordinary deploys can degrade a few responses, so this is only info.
fn degraded_responses(cause: Cause) -> Finding {
    let (name, reason, end) = (cause.name(), cause.reason(), cause.end());
    WarningKind::Degraded.finding(format!(
        "responses of {MEMBERS} are degraded, or were in the last minute, with the cause `{name}`: \
         {reason}; this ends {end}"
    ))
}
