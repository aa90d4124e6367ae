//! What operators see: warnings, traffic, traces, events and usage.

pub(crate) mod events;
pub(crate) mod history;
mod inspection;
pub(crate) mod refusals;
mod tap;
mod traces;
pub(crate) mod warnings;
pub(crate) mod watching;
