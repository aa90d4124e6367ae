//! The former name of [`tollgate_ratelimit`], for projects that depend on it by path or Git URL.

pub use tollgate_ratelimit::*;
