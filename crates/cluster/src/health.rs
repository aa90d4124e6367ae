//! Fault detectors. `breaker` detects an unresponsive peer. `pause` detects that this process was paused, and
//! `timeout_slack` that this process is overloaded.

pub(crate) mod breaker;
pub(crate) mod pause;
pub(crate) mod timeout_slack;
