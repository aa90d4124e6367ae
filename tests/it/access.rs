//! TLS, certificates and tokens.

mod certificates;
pub(crate) mod tls;
pub(crate) mod tokens;
