//! A project that uses the Rust client and its `tower` feature under the former name.

use tollgate_client::{
    Check, Trust,
    tower::{Description, LayerConfig},
};

fn main() {
    let _check: tollgate_ratelimit::Check = Check::policy("default").attribute("ip", "203.0.113.7");
    let _config: tollgate_ratelimit::tower::LayerConfig = LayerConfig {
        question: Description::new("api").into(),
        ..LayerConfig::default()
    };
    assert!(Trust::from_pem(b"no certificate").is_err());
}
