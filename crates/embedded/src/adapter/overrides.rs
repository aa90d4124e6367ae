//! Implements the operator endpoints for overrides and blocks.

use std::{pin::Pin, sync::Arc};

use tollgate_api::{OverrideMetrics, OverrideStore};
use tollgate_limit::{
    Override, OverrideChange, OverrideError, OverrideId, OverrideSpec, SpecError,
};
use tollgate_node::Node;

use super::{NodeAdapter, metrics::to_u64, switches};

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

    fn commit(&self) -> Pending<'_, Result<(), OverrideError>> {
        Box::pin(self.node.commit_operator_state())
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
        metrics.is_damaged = report.damaged_file.is_some();
        metrics
    }

    fn change(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> Pending<'_, Result<Vec<OverrideChange>, OverrideError>> {
        Box::pin(self.node.change_overrides(specs))
    }

    fn change_warnings(&self, value: &Override) -> Vec<String> {
        let mut warnings = self.node.network_warnings(value);
        let uncovered = self.front_ends_without_policies.lock().clone();
        if value.is_block() && !uncovered.is_empty() {
            warnings.push(format!(
                "blocks do not apply to {}, where checks name no policy",
                uncovered.join(" or ")
            ));
        }
        let switches = switches(&self.node);
        if switches.kill || switches.shadow {
            let name = if switches.kill { "kill" } else { "shadow" };
            warnings.push(format!(
                "the {name} switch is on, so no check is refused; `tollgate switch {name} off` ends that"
            ));
        }
        warnings
    }

    fn reach_warning(&self) -> Option<&'static str> {
        self.node.reach_warning()
    }

    fn has_attributes(&self, value: &Override, given: &[(String, String)]) -> bool {
        self.node.override_has_attributes(value, given)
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
    if let Some(file) = &report.damaged_file {
        warnings.push(format!(
            "the saved overrides were damaged, so blocks may be lost unless another member had them; \
             check `tollgate overrides list`, and then delete {}",
            file.display()
        ));
    }
    let failure = report.save_error;
    warnings.extend(failure.map(|it| format!("cannot save overrides and switches: {it}; a restart may lose them, so check the disk of data_dir")));
    warnings
}
