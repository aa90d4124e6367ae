//! What a Tollgate node records for its operators: traffic, latencies, hot and closed keys, warnings and its history.
//!
//! Nothing here affects a decision, apart from the [worth](limit_worths) that eviction gives each limit. The caller passes
//! `now`. The crate has no sockets, tasks, timers or clocks, and its only output besides return values is log lines.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

mod caller_problems;
mod closed_keys;
mod history;
mod hot_keys;
mod key_text;
mod latencies;
mod limit_memory;
mod log_throttle;
mod memory_warnings;
mod retention;
mod tenant_names;
mod traffic;

pub use self::{
    caller_problems::CallerProblems,
    closed_keys::ClosedKeys,
    history::{BannedKeys, Event, History, Record, Save},
    hot_keys::{Draw, HotKeys, Sample},
    key_text::key_label,
    latencies::Latencies,
    limit_memory::{limit_worth, limit_worths, memory_by_name},
    log_throttle::LogThrottle,
    memory_warnings::{CLEAR_BELOW_PERCENT, MemoryWatch, live_evictions},
    tenant_names::TenantNames,
    traffic::{JsonSource, LimitActivity, Traffic},
};

/// Lets the filter `tollgate_node`, which the manual shows, cover this crate's log lines.
const LOG_TARGET: &str = "tollgate_node::telemetry";
