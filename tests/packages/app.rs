//! A project that uses the Rust client and its `tower` feature.

use tollgate_ratelimit::{Check, Client, Trust, tower::RateLimitLayer};

fn main() {
    let _check = Check::policy("default").attribute("ip", "203.0.113.7");
    let _layer = |client: Client| RateLimitLayer::new(client, "api");
    assert!(Trust::from_pem(b"no certificate").is_err());
}
