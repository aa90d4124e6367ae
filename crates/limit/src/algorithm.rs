//! The counting algorithms, each with its merge.

pub(crate) mod admission;
pub(crate) mod bucket;
pub(crate) mod fixed_window;
pub(crate) mod log;
pub(crate) mod sliding_window;
