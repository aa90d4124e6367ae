//! Certificate verification shared by the node and the client.
//!
//! A certificate names its holder's cluster and role in a `tollgate://` URI. This crate reads that
//! role and verifies that a server is a node. It has no sockets and reads no clock.

mod role;
mod verifier;

pub use self::{
    role::{RoleError, adjust_right_uri, has_adjust_right, role_of},
    verifier::{NodeVerifier, verify_chain},
};
