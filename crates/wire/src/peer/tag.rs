//! The first bytes of the requests that are not variants of `RawRequest`, which has the numbers up to 10.
//!
//! Release 0.11.0 sends its other queries with 13, 23 and 30 to 33, so no request may take those.

pub(super) const STATUS: u8 = 11;
pub(super) const OPERATOR_STATE: u8 = 12;
pub(super) const HEALTH: u8 = 14;
/// The next byte is one of the three that follow.
pub(super) const SHARING: u8 = 22;
pub(super) const TENANTS: u8 = 0;
pub(super) const CORRECT_USE: u8 = 1;
pub(super) const PAUSE: u8 = 2;
pub(super) const THROTTLED: u8 = 47;
pub(super) const RESET: u8 = 48;
pub(super) const QUERY: u8 = 49;
