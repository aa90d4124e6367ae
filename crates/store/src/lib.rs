//! The counting algorithms, and the [`Store`] that holds a node's counters.
//!
//! The crate is pure: callers pass in the time. It depends on no clock, I/O, async runtime or serde, and knows rules but
//! no policies.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

#![warn(
    clippy::arithmetic_side_effects,
    clippy::as_conversions,
    clippy::float_arithmetic,
    clippy::indexing_slicing
)]
#![cfg_attr(
    test,
    allow(
        clippy::arithmetic_side_effects,
        clippy::as_conversions,
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        clippy::float_arithmetic,
        clippy::indexing_slicing,
        reason = "a test may panic, and test builds check for overflow"
    )
)]

mod algorithm;
mod counter;
pub mod sabotage;
mod store;

pub use self::store::{
    ClusterState, LimitMemory, MIN_REPLICATED_WINDOW, RECEIPT_CLOCK_SKEW, RECEIPT_LIFETIMES,
    ReceiptMemory, Rounds, SEND_AFTER, Slots, Store, StoreConfig, StoreStats, is_packed_receipts,
};
