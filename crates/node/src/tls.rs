//! Certificate verification: proves that a certificate comes from the cluster's CA.
//!
//! [`role_of`] reads whose certificate it is; the transport decides what that role may do. A server
//! must be a node of this cluster. Host names prove nothing, and time comes from the node's clock.

mod role;
mod time;

use thiserror::Error;
pub(crate) use tollgate_tls::{NodeVerifier, verify_chain};

pub use self::role::RoleError;
pub(crate) use self::{role::role_of, time::ClockTime};

/// A configuration that cannot be made from checked credentials: a bug, or a library's limits.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("TLS cannot be configured: {reason}")]
pub struct TlsError {
    /// What the library says.
    pub reason: String,
}

impl TlsError {
    pub(crate) fn new(error: &impl std::fmt::Display) -> Self {
        Self {
            reason: error.to_string(),
        }
    }
}
