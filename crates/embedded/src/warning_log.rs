//! Logs the cluster's warnings, because an embedded node often has no HTTP port for `tollgate status`.

use std::{collections::BTreeSet, time::Duration};

use tollgate_api::{ClusterWarning, Operator, WarningKind};
use tracing::warn;

/// Each survey asks every member. The interval grows with the cluster, so that a member's load does not.
const INTERVAL_PER_MEMBER: Duration = Duration::from_secs(5);

/// Logs each warning and piece of advice when it appears. Runs until it is dropped.
pub(crate) async fn log_warnings(operator: &dyn Operator) {
    let mut logged = BTreeSet::new();
    let mut members = 1;
    loop {
        tokio::time::sleep(INTERVAL_PER_MEMBER * members).await;
        let survey = operator.cluster_warnings().await;
        let findings = || survey.warnings.iter().chain(&survey.advice);
        for warning in findings() {
            if !logged.contains(&identity(warning)) {
                warn!(
                    kind = warning.kind,
                    warning = warning.message,
                    members = ?warning.members,
                    advice = WarningKind::is_advice(&warning.kind),
                    "the cluster has a warning"
                );
            }
        }
        logged = findings().map(identity).collect();
        members = u32::try_from(survey.members.len())
            .unwrap_or(u32::MAX)
            .max(1);
    }
}

/// A warning's text without its counts and times, which change while it lasts.
fn identity(warning: &ClusterWarning) -> String {
    let is_number = |word: &str| word.trim_start_matches('(').starts_with(char::is_numeric);
    warning
        .message
        .split(' ')
        .filter(|word| !is_number(word))
        .collect()
}
