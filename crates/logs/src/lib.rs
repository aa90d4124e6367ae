//! Reads request logs, and evaluates policies against them.
//!
//! [`access_log`] parses the log formats. [`backtest`] evaluates policies in virtual time, and [`replay`] turns
//! logged requests into checks for a running cluster. The crate uses no network and no async runtime.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

pub mod access_log;
pub mod backtest;
pub mod format;
pub mod replay;
mod sort;

pub use self::access_log::log_set::{LogError, LogOptions};
