//! Counts the requests that clients admitted without a check, and warns of them.

use tollgate_api::{ClusterWarning, WarningKind};
use tollgate_limit::Nanos;

use super::{HealthSnapshot, MINUTE_MS, names, warning};

/// How long the warning lasts after the last report.
const DURATION: Nanos = Nanos::from_millis(10 * MINUTE_MS);

/// The counts that clients have reported to this node.
#[derive(Debug, Default)]
pub(crate) struct UncheckedRequests {
    total: u64,
    /// The count since the warning began.
    recent: u64,
    warning_end: Nanos,
}

impl UncheckedRequests {
    pub(crate) fn add(&mut self, now: Nanos, requests: u64) {
        if now >= self.warning_end {
            self.recent = 0;
        }
        self.recent = self.recent.saturating_add(requests);
        self.total = self.total.saturating_add(requests);
        self.warning_end = now.saturating_add(DURATION);
    }

    pub(crate) const fn total(&self) -> u64 {
        self.total
    }

    pub(crate) fn add_to_snapshot(&self, now: Nanos, snapshot: &mut HealthSnapshot) {
        if now < self.warning_end {
            snapshot.unchecked = self.recent;
        }
    }
}

/// One warning with the sum of all members.
pub(super) fn sum(snapshots: &[(String, HealthSnapshot)]) -> Option<ClusterWarning> {
    let counts = snapshots.iter().map(|(_, snapshot)| snapshot.unchecked);
    let requests = match counts.fold(0, u64::saturating_add) {
        0 => return None,
        1 => "1 request".to_owned(),
        count => format!("{count} requests"),
    };
    let reporting = snapshots
        .iter()
        .filter(|(_, snapshot)| snapshot.unchecked > 0);
    let ids: Vec<_> = reporting.map(|(id, _)| id.as_str()).collect();
    let message = format!(
        "applications admitted {requests} unchecked, because no node decided (reported to \
         {}); see their logs for the cause, and give them the URLs of several nodes",
        names(&ids)
    );
    Some(warning(WarningKind::UncheckedRequests, &message, &ids))
}
