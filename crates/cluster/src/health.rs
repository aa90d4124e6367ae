//! Fault detectors: an unresponsive peer (`breaker`), a paused process (`pause`) and an overloaded
//! one (`timeout_slack`).

pub(crate) mod breaker;
pub(crate) mod pause;
pub(crate) mod timeout_slack;
