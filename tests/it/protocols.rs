//! The listeners, their protocols, and the Rust libraries.

mod address_families;
pub(crate) mod client;
mod embedded;
pub(crate) mod envoy;
pub(crate) mod listeners;
