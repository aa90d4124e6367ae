//! The cryptography and the certificate verification that the node and the client share.
//!
//! A certificate names its holder's cluster and role in a `tollgate://` URI. This crate reads that
//! role and verifies that a server is a node. It has no sockets and reads no clock.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

mod role;
mod verifier;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

// rustls picks a process's default provider from its own features, and panics if both are on. So a service must be able
// to match Tollgate's provider to its own. Tollgate always passes this one explicitly, and never installs it.
#[cfg(feature = "aws-lc-rs")]
use rustls::crypto::aws_lc_rs as library;
#[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
use rustls::crypto::ring as library;
#[cfg(not(any(feature = "ring", feature = "aws-lc-rs")))]
compile_error!(
    "remove `default-features = false` from your Tollgate dependency to keep all its parts; for a smaller build, \
     list the features that you need, including `ring` or `aws-lc-rs`, whichever your service uses for rustls"
);

// The same library serves outside TLS, so that a build links only one. Both give the same results.
#[cfg(feature = "aws-lc-rs")]
pub use aws_lc_rs::{digest, hkdf, hmac, rand};
#[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
pub use ring::{digest, hkdf, hmac, rand};

pub use self::{
    role::{RoleError, adjust_right_uri, has_adjust_right, role_of},
    verifier::{NodeVerifier, verify_chain},
};

/// The cryptography that this build's features select.
#[cfg_attr(
    not(feature = "aws-lc-rs"),
    expect(
        deprecated,
        reason = "a service whose own rustls uses ring can choose it"
    )
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(library::default_provider())
}
