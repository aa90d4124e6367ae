//! What a node is asked for, as `api` shows it.

use tollgate_api::{KeyTraffic, LimitMetrics, LimitTraffic, TrafficView};
use tollgate_limit::DecidedBy;
use tollgate_node::{HotKey, Node};

use super::metrics;

/// All numbers as of now.
pub(super) fn view(node: &Node) -> TrafficView {
    let hot = node.hot_keys();
    TrafficView {
        this: node.config().node.clone(),
        limits: metrics::limits(node).into_iter().map(limit).collect(),
        counted: hot.length,
        keys: hot.keys.into_iter().map(key).collect(),
    }
}

fn limit(metrics: LimitMetrics) -> LimitTraffic {
    let sum = |said: &[(DecidedBy, u64)]| {
        let counts = said.iter().map(|(_, count)| *count);
        counts.fold(0, u64::saturating_add)
    };
    let by_fallback = metrics.allowed.iter().chain(&metrics.refused);
    let by_fallback = by_fallback.filter(|(by, _)| *by == DecidedBy::Fallback);
    LimitTraffic {
        admitted: sum(&metrics.allowed),
        refused: sum(&metrics.refused),
        by_fallback: by_fallback.fold(0, |sum, (_, count)| sum.saturating_add(*count)),
        policy: metrics.policy,
        limit: metrics.limit,
    }
}

fn key(hot: HotKey) -> KeyTraffic {
    let policy = if hot.limit.is_inline() {
        ""
    } else {
        hot.limit.policy()
    };
    KeyTraffic {
        policy: policy.to_owned(),
        limit: hot.limit.name().to_owned(),
        key: hot.name,
        checks: hot.checks,
        refused: hot.refused,
    }
}
