//! What is said on a replica stream: a follower orders what it wants to hold, the source delivers it.
//!
//! A follower opens the stream, says [`Hello`](crate::peer::Hello) and
//! [`Request::Follow`](crate::peer::Request::Follow), and from then on [`Order`]s; the source answers with
//! [`Delivery`]s. Both are in the order in which they were done. Frames as on all streams; the request id
//! means nothing.
//!
//! Invariant: what was read is within the bounds below, and a list was made for no more than the bytes of
//! its frame can hold.

mod batch;
pub mod saved;
pub(crate) mod slots;

use serde::{Deserialize, Serialize};
use tollgate_limit::{Series, SlotSet};

pub use self::batch::{MAX_WORDS, size_of};
use self::{
    batch::{put_batch, read_batch},
    slots::{put_slots, read_slots},
};
use crate::{
    codec::{self, CodecError},
    frame::MAX_PEER_FRAME,
};

/// The most series of one batch or report; above it, it is neither written nor read.
pub const MAX_BATCH: usize = 4_096;
/// A batch or report is closed once its series reach this together, by [`size_of`]: with the longest series
/// on top it still fits into a frame.
pub const BATCH_BYTES: usize = 256 << 10;
const _: () = assert!(BATCH_BYTES + MAX_WORDS * 9 < MAX_PEER_FRAME - 4_096);

/// What a follower says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// Copy these slots and tell what changes in them, and nothing of others from now on.
    Subscribe(SlotSet),
    /// Hand these slots over: stop deciding, and send what is not sent yet.
    Take(SlotSet),
    /// The last word on these slots has come and is kept.
    Acked(SlotSet),
    /// The follower decides in these slots and should not: take them.
    Offer(SlotSet),
    /// The follower counted this in slots that it does not hold.
    Report {
        /// Running number on this stream, for the answer.
        number: u64,
        /// What it counted.
        series: Vec<Series>,
    },
}

/// What a source says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// What it holds.
    Batch(Vec<Series>),
    /// All that it holds of these slots was delivered.
    Copied(SlotSet),
    /// The last word on these slots: the source decides there no more.
    Final(SlotSet),
    /// A report was taken in.
    Reported(u64),
}

/// The first bytes of an [`Order`]; grows at the end only. Slots or series follow.
#[derive(Serialize, Deserialize)]
enum RawOrder {
    Subscribe,
    Take,
    Acked,
    Offer,
    Report { number: u64 },
}

/// Appends an order to a body. On an error the body is not to be used.
///
/// # Errors
/// [`CodecError::TooLarge`] with a report of more than [`MAX_BATCH`] series, of one with
/// more than [`MAX_WORDS`] words or a version of 2^48, or if it does not fit into a frame.
pub fn put_order(body: &mut Vec<u8>, order: &Order) -> Result<(), CodecError> {
    let start = body.len();
    let (raw, slots) = match order {
        Order::Subscribe(slots) => (RawOrder::Subscribe, slots),
        Order::Take(slots) => (RawOrder::Take, slots),
        Order::Acked(slots) => (RawOrder::Acked, slots),
        Order::Offer(slots) => (RawOrder::Offer, slots),
        Order::Report { number, series } => {
            codec::put(body, &RawOrder::Report { number: *number })?;
            put_batch(body, series)?;
            return codec::fits(body.len().saturating_sub(start));
        }
    };
    codec::put(body, &raw)?;
    put_slots(body, slots)
}

/// Reads an order.
///
/// # Errors
/// [`CodecError`]: the follower's fault.
pub fn read_order(mut body: &[u8]) -> Result<Order, CodecError> {
    let body = &mut body;
    let order = match codec::take(body)? {
        RawOrder::Subscribe => Order::Subscribe(read_slots(body)?),
        RawOrder::Take => Order::Take(read_slots(body)?),
        RawOrder::Acked => Order::Acked(read_slots(body)?),
        RawOrder::Offer => Order::Offer(read_slots(body)?),
        RawOrder::Report { number } => Order::Report {
            number,
            series: read_batch(body)?,
        },
    };
    codec::end(body)?;
    Ok(order)
}

/// The first bytes of a [`Delivery`]; grows at the end only. Slots or series follow.
#[derive(Serialize, Deserialize)]
enum RawDelivery {
    Batch,
    Copied,
    Final,
    Reported { number: u64 },
}

/// Appends a delivery to a body. On an error the body is not to be used.
///
/// # Errors
/// [`CodecError::TooLarge`] with a batch of more than [`MAX_BATCH`] series, of one with
/// more than [`MAX_WORDS`] words or a version of 2^48, or if it does not fit into a frame.
pub fn put_delivery(body: &mut Vec<u8>, delivery: &Delivery) -> Result<(), CodecError> {
    let start = body.len();
    match delivery {
        Delivery::Batch(series) => {
            codec::put(body, &RawDelivery::Batch)?;
            put_batch(body, series)?;
        }
        Delivery::Copied(slots) => {
            codec::put(body, &RawDelivery::Copied)?;
            put_slots(body, slots)?;
        }
        Delivery::Final(slots) => {
            codec::put(body, &RawDelivery::Final)?;
            put_slots(body, slots)?;
        }
        Delivery::Reported(number) => codec::put(body, &RawDelivery::Reported { number: *number })?,
    }
    codec::fits(body.len().saturating_sub(start))
}

/// Reads a delivery.
///
/// # Errors
/// [`CodecError`]: the source's fault.
pub fn read_delivery(mut body: &[u8]) -> Result<Delivery, CodecError> {
    let body = &mut body;
    let delivery = match codec::take(body)? {
        RawDelivery::Batch => Delivery::Batch(read_batch(body)?),
        RawDelivery::Copied => Delivery::Copied(read_slots(body)?),
        RawDelivery::Final => Delivery::Final(read_slots(body)?),
        RawDelivery::Reported { number } => Delivery::Reported(number),
    };
    codec::end(body)?;
    Ok(delivery)
}
