//! Fault detectors: an unresponsive peer (`breaker`), a paused process (`pause`) and an overloaded
//! one (`local`).

pub(crate) mod breaker;
pub(crate) mod local;
pub(crate) mod pause;
