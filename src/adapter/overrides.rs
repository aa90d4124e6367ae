//! Implements the operator endpoints for overrides and blocks.

use std::{pin::Pin, sync::Arc};

use tollgate_api::{OverrideMetrics, OverrideStore};
use tollgate_limit::{NodeId, Override, OverrideError, OverrideId, OverrideSpec, SpecError};
use tollgate_node::Node;

use super::{NodeAdapter, metrics::to_u64};

pub(super) type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

impl OverrideStore for NodeAdapter {
    fn set(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> Pending<'_, Result<Vec<Arc<Override>>, OverrideError>> {
        Box::pin(self.node.set_overrides(specs))
    }

    fn remove(&self, id: OverrideId) -> Pending<'_, Result<(), OverrideError>> {
        Box::pin(self.node.remove_override(id))
    }

    fn commit(&self) -> Pending<'_, ()> {
        // The node logs a failure, and `status` shows it.
        Box::pin(async { drop(self.node.commit_operator_state().await) })
    }

    fn list(
        &self,
        after: Option<OverrideId>,
        count: usize,
    ) -> Result<Vec<Arc<Override>>, OverrideError> {
        self.node.overrides(after, count)
    }

    fn why_inactive(&self, value: &Override) -> Option<SpecError> {
        self.node.why_inactive(value)
    }

    fn warnings(&self, value: &Override) -> Vec<String> {
        self.node.override_warnings(value)
    }

    fn override_metrics(&self) -> OverrideMetrics {
        let (report, mut metrics) = (self.node.overrides_report(), OverrideMetrics::default());
        metrics.overrides = to_u64(report.overrides);
        metrics.inactive = to_u64(report.inactive);
        metrics.tombstones = to_u64(report.tombstones);
        metrics.is_save_failing = report.save_error.is_some();
        metrics
    }
}

/// The warnings about overrides that `status` shows.
pub(super) fn warnings(node: &Node) -> Vec<String> {
    let (report, mut warnings) = (node.overrides_report(), Vec::new());
    if report.inactive > 0 {
        warnings.push(format!(
            "{} of the overrides do not fit this node's policies; `tollgate overrides list` says why",
            report.inactive
        ));
    }
    if report.stale_masks > 0 {
        warnings.push(format!(
            "{} of the overrides may no longer match their credential after a reload; `tollgate overrides list` marks them",
            report.stale_masks
        ));
    }
    if report.overrides > 0 && !report.older_members.is_empty() {
        let names: Vec<_> = report.older_members.iter().map(NodeId::as_str).collect();
        warnings.push(format!(
            "members of an older release ignore the overrides and blocks: {}",
            names.join(", ")
        ));
    }
    let failure = report.save_error;
    warnings.extend(failure.map(|it| format!("cannot save overrides and switches: {it}")));
    warnings
}
