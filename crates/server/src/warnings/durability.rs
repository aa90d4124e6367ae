//! Advises when quotas, overrides or usage records would not survive a stop of all nodes.

use tollgate_config::NodeSettings;
use tollgate_limit::Nanos;
use tollgate_node::Node;
use tollgate_wire::peer::health::{Finding, MEMBERS, WarningKind};

/// What a node's settings keep, and where.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Durability {
    /// The shortest window whose counters are saved; `None` without persistence.
    min_window: Option<Nanos>,
    is_data_dir_temporary: bool,
    is_usage_in_data_dir: bool,
}

impl Durability {
    pub(crate) fn of(file: &NodeSettings) -> Self {
        Self {
            min_window: file.persistence.map(|settings| settings.min_window.into()),
            is_data_dir_temporary: file.is_data_dir_temporary,
            is_usage_in_data_dir: is_usage_in_data_dir(file),
        }
    }

    pub(crate) fn advice(self, node: &Node, has_overrides: bool) -> Option<Finding> {
        let is_saved = self.min_window.is_some() && !self.is_data_dir_temporary;
        let quota_window = node.shortest_quota_window();
        let loses_quotas =
            quota_window.is_some_and(|window| !is_saved || Some(window) < self.min_window);
        let loses_overrides = !is_saved && has_overrides;
        let policies = node.policies();
        let mut limits = policies.iter().flat_map(|(_, policy)| policy.limits());
        let loses_usage = self.is_data_dir_temporary
            && self.is_usage_in_data_dir
            && limits.any(|limit| limit.is_metered());
        let lost = [
            loses_quotas.then_some("quotas"),
            loses_overrides.then_some("overrides and blocks"),
            loses_usage.then_some("uncollected usage records"),
        ];
        let lost = Vec::from_iter(lost.into_iter().flatten()).join(", ");
        let cause = if self.is_data_dir_temporary {
            "the data directory is deleted with the pod; use persistent volumes, as the Helm \
             chart's `mode: statefulset` does"
        } else if self.min_window.is_none() {
            "nothing is saved; set `persistence = true` in node.toml"
        } else {
            "persistence.min_window is longer than a quota's window; lower it"
        };
        let text = format!("a stop of all nodes would lose {lost}: on {MEMBERS}, {cause}");
        (!lost.is_empty()).then_some(WarningKind::NotDurable.finding(text))
    }
}

/// A file elsewhere may be on a volume of its own, and standard output goes to a log collector.
/// With only a webhook, the records wait in the data directory while the receiver is down.
#[cfg(feature = "events")]
fn is_usage_in_data_dir(file: &NodeSettings) -> bool {
    use tollgate_config::EventFile;

    match (&file.events.file, &file.data_dir) {
        (Some(EventFile::Path(path)), Some(data_dir)) => path.starts_with(data_dir),
        (Some(EventFile::Stdout), _) | (_, None) => false,
        (None, Some(_)) => true,
    }
}

#[cfg(not(feature = "events"))]
const fn is_usage_in_data_dir(_: &NodeSettings) -> bool {
    false
}
