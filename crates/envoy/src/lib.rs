//! The formats of Envoy's rate limit service: its v3 messages in protobuf and JSON, and the YAML
//! configuration of envoyproxy/ratelimit with its descriptor matching.
//!
//! This crate does no I/O and no counting, and depends on no other Tollgate crate.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

mod config;
pub mod json;
pub mod messages;

pub use self::{
    config::{Config, Domain, LoadError, Match, NoMatch, RateLimit, Rule},
    messages::{Entry, Unit},
};

/// Quotes untrusted text for an error message, escaped and shortened.
fn quote(text: &str) -> String {
    let end = text.floor_char_boundary(80);
    let ellipsis = if end < text.len() { "..." } else { "" };
    format!("`{}{ellipsis}`", text[..end].escape_debug())
}
