//! The table of endpoints, their handlers and their router.

#[cfg(all(feature = "http", not(feature = "all-protocols")))]
pub(super) mod absent;
#[cfg(feature = "http")]
mod adjust;
#[cfg(feature = "http")]
mod admin;
pub(super) mod batch;
pub(super) mod check;
pub(super) mod check_request;
#[cfg(feature = "all-protocols")]
pub(super) mod envoy;
#[cfg(feature = "http")]
mod explain;
pub(super) mod forward_auth;
#[cfg(feature = "http")]
mod inspection;
#[cfg(feature = "http")]
mod keys;
#[cfg(feature = "http")]
mod monitoring;
#[cfg(feature = "http")]
mod overrides;
#[cfg(feature = "http")]
mod records;
#[cfg(feature = "http")]
pub(super) mod router;
#[cfg(feature = "http")]
mod switches;
pub(super) mod table;

#[cfg(all(feature = "http", not(feature = "all-protocols")))]
pub(super) use self::absent as envoy;
