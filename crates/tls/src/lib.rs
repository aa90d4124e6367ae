//! Certificate verification shared by the node and the client.
//!
//! A certificate names its holder's cluster and role in a `tollgate://` URI. This crate reads that
//! role and verifies that a server is a node. It has no sockets and reads no clock.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

mod role;
mod verifier;

// rustls picks a process's default provider from its own features, and panics if both are on. So a service must be able
// to match Tollgate's provider to its own. Tollgate always passes this one explicitly, and never installs it.
#[cfg(all(feature = "aws-lc-rs", not(feature = "ring")))]
pub use rustls::crypto::aws_lc_rs as provider;
#[cfg(feature = "ring")]
pub use rustls::crypto::ring as provider;
#[cfg(not(any(feature = "ring", feature = "aws-lc-rs")))]
compile_error!(
    "remove `default-features = false` from your Tollgate dependency to keep all its parts; for a smaller build, \
     list the features that you need, including `ring` or `aws-lc-rs`, whichever your service uses for rustls"
);

pub use self::{
    role::{RoleError, adjust_right_uri, has_adjust_right, role_of},
    verifier::{NodeVerifier, verify_chain},
};
