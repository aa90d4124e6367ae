//! The counting algorithms. Each has a `merge` submodule that combines the counts of several nodes.
//!
//! An algorithm is a set of pure functions on a counter's state, a borrowed slice of `u64` words. The store
//! owns the words, and `counter` dispatches from a rule to its algorithm.
//!
//! | Module | Algorithms |
//! | --- | --- |
//! | `sliding_window` | `sliding-window` |
//! | `fixed_window` | `fixed-window`, aligned to the epoch or to a calendar |
//! | `log` | `sliding-log`, `concurrency` |
//! | `bucket` | `token-bucket`, `leaky-bucket` |
//!
//! Each module only reports usage. `admission` turns usage into a verdict.

pub(crate) mod admission;
pub(crate) mod bucket;
pub(crate) mod fixed_window;
pub(crate) mod log;
pub(crate) mod sliding_window;
