//! The messages on a replication stream, between a follower and the source of its replicas.
//!
//! The follower opens the stream and sends [`Hello`](crate::peer::Hello),
//! [`Request::Follow`](crate::peer::Request::Follow) and then [`Order`]s. The source sends [`Delivery`]
//! messages. Both sides send in the order of the events, and the frames' request ids are unused.
//!
//! Invariant: decoding enforces the bounds below, and allocates no longer list than the frame could hold.

mod batch;
pub mod saved;
pub(crate) mod slots;
pub mod tokens;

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

/// The most series in one batch or backfill, enforced when encoding and decoding.
pub const MAX_BATCH: usize = 4_096;
/// A batch or backfill ends once its series reach this size, by [`size_of`]. It still fits in a frame if
/// the last series is the longest possible.
pub const BATCH_BYTES: usize = 256 << 10;
const _: () = assert!(BATCH_BYTES + MAX_WORDS * 9 < MAX_PEER_FRAME - 4_096);

/// The version byte of the frame that [`put_exclusive`] writes.
pub const EXCLUSIVE_VERSION: u8 = 3;
/// The number that follows the variants of [`Delivery`].
const EXCLUSIVE_VARIANT: u8 = 4;

/// A message from a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// Replaces the subscription: send a copy of these slots, and then their changes.
    Subscribe(SlotSet),
    /// Requests a handoff: stop deciding these slots and send their final delta.
    Take(SlotSet),
    /// Acknowledges that the final delta of these slots has been merged.
    Acked(SlotSet),
    /// The follower holds these slots but no longer owns them, and asks the source to take them.
    Offer(SlotSet),
    /// Counts that the follower made during failover or fallback, in slots that it does not hold.
    Backfill {
        /// A sequence number, which the acknowledgement repeats.
        number: u64,
        /// The counts.
        series: Vec<Series>,
    },
}

/// A message from the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Series to merge.
    Batch(Vec<Series>),
    /// The full copy of these slots is complete.
    ReplicaComplete(SlotSet),
    /// The final delta of these slots is complete, and the source no longer decides them.
    Final(SlotSet),
    /// Acknowledges the backfill with this number.
    Backfilled(u64),
}

/// The header of an [`Order`]; slots or series follow. Only append variants.
#[derive(Serialize, Deserialize)]
enum RawOrder {
    Subscribe,
    Take,
    Acked,
    Offer,
    Backfill { number: u64 },
}

/// Appends an order to a body. Discard the body after an error.
///
/// # Errors
/// [`CodecError::TooLarge`] if a backfill exceeds a bound that [`put_delivery`] lists for batches.
pub fn put_order(body: &mut Vec<u8>, order: &Order) -> Result<(), CodecError> {
    let start = body.len();
    let (raw, slots) = match order {
        Order::Subscribe(slots) => (RawOrder::Subscribe, slots),
        Order::Take(slots) => (RawOrder::Take, slots),
        Order::Acked(slots) => (RawOrder::Acked, slots),
        Order::Offer(slots) => (RawOrder::Offer, slots),
        Order::Backfill { number, series } => {
            codec::put(body, &RawOrder::Backfill { number: *number })?;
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
/// [`CodecError`] if the order is malformed.
pub fn read_order(mut body: &[u8]) -> Result<Order, CodecError> {
    let body = &mut body;
    let order = match codec::take(body)? {
        RawOrder::Subscribe => Order::Subscribe(read_slots(body)?),
        RawOrder::Take => Order::Take(read_slots(body)?),
        RawOrder::Acked => Order::Acked(read_slots(body)?),
        RawOrder::Offer => Order::Offer(read_slots(body)?),
        RawOrder::Backfill { number } => Order::Backfill {
            number,
            series: read_batch(body)?,
        },
    };
    codec::end(body)?;
    Ok(order)
}

/// The header of a [`Delivery`]; slots or series follow. Only append variants.
#[derive(Serialize, Deserialize)]
enum RawDelivery {
    Batch,
    ReplicaComplete,
    Final,
    Backfilled { number: u64 },
}

/// Appends a delivery to a body. Discard the body after an error.
///
/// # Errors
/// [`CodecError::TooLarge`] if a batch has more than [`MAX_BATCH`] series, a series has more than
/// [`MAX_WORDS`] words or a version of 2^48 or more, or the message does not fit into a frame.
pub fn put_delivery(body: &mut Vec<u8>, delivery: &Delivery) -> Result<(), CodecError> {
    let start = body.len();
    match delivery {
        Delivery::Batch(series) => {
            codec::put(body, &RawDelivery::Batch)?;
            put_batch(body, series)?;
        }
        Delivery::ReplicaComplete(slots) => {
            codec::put(body, &RawDelivery::ReplicaComplete)?;
            put_slots(body, slots)?;
        }
        Delivery::Final(slots) => {
            codec::put(body, &RawDelivery::Final)?;
            put_slots(body, slots)?;
        }
        Delivery::Backfilled(number) => {
            codec::put(body, &RawDelivery::Backfilled { number: *number })?;
        }
    }
    codec::fits(body.len().saturating_sub(start))
}

/// Reads a delivery.
///
/// # Errors
/// [`CodecError`] if the delivery is malformed.
pub fn read_delivery(mut body: &[u8]) -> Result<Delivery, CodecError> {
    let body = &mut body;
    let delivery = match codec::take(body)? {
        RawDelivery::Batch => Delivery::Batch(read_batch(body)?),
        RawDelivery::ReplicaComplete => Delivery::ReplicaComplete(read_slots(body)?),
        RawDelivery::Final => Delivery::Final(read_slots(body)?),
        RawDelivery::Backfilled { number } => Delivery::Backfilled(number),
    };
    codec::end(body)?;
    Ok(delivery)
}

/// Appends the slots of the next [`Delivery::Final`] in which the follower may continue the source's series.
/// Its frame has the version [`EXCLUSIVE_VERSION`].
///
/// # Errors
/// [`CodecError`] if it cannot be encoded.
pub fn put_exclusive(body: &mut Vec<u8>, slots: &SlotSet) -> Result<(), CodecError> {
    body.push(EXCLUSIVE_VARIANT);
    put_slots(body, slots)
}

/// Reads what [`put_exclusive`] wrote.
///
/// # Errors
/// [`CodecError`] if the message is malformed.
pub fn read_exclusive(body: &[u8]) -> Result<SlotSet, CodecError> {
    let body = body.strip_prefix(&[EXCLUSIVE_VARIANT]);
    let body = &mut body.ok_or(CodecError::Malformed)?;
    let slots = read_slots(body)?;
    codec::end(body)?;
    Ok(slots)
}
