//! The memory budget for buffered requests, which all front ends of a node share.
//!
//! A front end reserves memory before it buffers a request, and refuses the request if the budget is exhausted.
//! Small requests reserve nothing, so large ones cannot starve them.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;
use thiserror::Error;
use tracing::warn;

/// Buffers up to this size need no reservation. The limits on connections and streams bound their number.
pub(crate) const FREE_BYTES: usize = 4 << 10;
const DEFAULT_BYTES: usize = 64 << 20;

/// The memory that buffered requests may take. Clones share it. The default is 64 MiB.
#[derive(Clone, Debug)]
pub struct RequestBudget(Arc<Account>);

#[derive(Debug)]
struct Account {
    capacity: usize,
    used: AtomicUsize,
    refusals: AtomicU64,
}

impl RequestBudget {
    /// A budget of this many bytes.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(Account {
            capacity: bytes,
            used: AtomicUsize::new(0),
            refusals: AtomicU64::new(0),
        }))
    }

    /// An empty reservation.
    #[must_use]
    pub fn reservation(&self) -> Reservation {
        Reservation {
            account: Arc::clone(&self.0),
            bytes: 0,
        }
    }

    /// Reserves memory for a request's head. End users choose the heads that a proxy sends, so heads leave half of the
    /// budget to bodies and messages, whose refusal could make a caller fail open.
    pub(crate) fn reserve_head(&self, bytes: usize) -> Result<Reservation, BudgetExhausted> {
        let mut reservation = self.reservation();
        reservation.resize_within(bytes, self.0.capacity / 2)?;
        Ok(reservation)
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.0.used.load(Relaxed)
    }

    pub(crate) fn refusals(&self) -> u64 {
        self.0.refusals.load(Relaxed)
    }
}

impl Default for RequestBudget {
    fn default() -> Self {
        Self::new(DEFAULT_BYTES)
    }
}

/// Other requests hold the whole budget. Nothing was counted, and the client may retry.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the node is buffering too many large requests; retry later or send at most 4 KiB")]
pub struct BudgetExhausted;

/// One buffer's part of a [`RequestBudget`], returned on drop.
#[derive(Debug)]
pub struct Reservation {
    account: Arc<Account>,
    bytes: usize,
}

impl Reservation {
    /// Covers a buffer of `bytes`. Shrinking always succeeds.
    ///
    /// # Errors
    /// [`BudgetExhausted`], which leaves the reservation unchanged.
    pub fn resize(&mut self, bytes: usize) -> Result<(), BudgetExhausted> {
        self.resize_within(bytes, self.account.capacity)
    }

    fn resize_within(&mut self, bytes: usize, capacity: usize) -> Result<(), BudgetExhausted> {
        if bytes <= self.bytes.max(FREE_BYTES) {
            self.overdraw(bytes);
            return Ok(());
        }
        let (account, more) = (&self.account, bytes - self.bytes);
        let grow = |used: usize| used.checked_add(more).filter(|it| *it <= capacity);
        if account.used.try_update(Relaxed, Relaxed, grow).is_ok() {
            self.bytes = bytes;
            return Ok(());
        }
        let refusals = account.refusals.fetch_add(1, Relaxed) + 1;
        if refusals.is_power_of_two() {
            warn!(
                refusals,
                "refusing large requests: the request budget is exhausted"
            );
        }
        Err(BudgetExhausted)
    }

    /// Covers `bytes` that are already allocated, even beyond the budget. Returns whether they fit.
    pub(crate) fn overdraw(&mut self, bytes: usize) -> bool {
        let bytes = if bytes <= FREE_BYTES { 0 } else { bytes };
        let Account { used, capacity, .. } = &*self.account;
        if bytes > self.bytes {
            used.fetch_add(bytes - self.bytes, Relaxed);
        } else if bytes < self.bytes {
            used.fetch_sub(self.bytes - bytes, Relaxed);
        }
        self.bytes = bytes;
        bytes == 0 || used.load(Relaxed) <= *capacity
    }

    /// Returns the reserved memory to the budget.
    pub fn release(&mut self) {
        self.overdraw(0);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

/// A growing buffer whose capacity is reserved.
#[derive(Debug)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    reservation: Reservation,
}

impl Buffer {
    pub(crate) fn with_capacity(
        budget: &RequestBudget,
        capacity: usize,
    ) -> Result<Self, BudgetExhausted> {
        let mut buffer = Self::new(budget);
        buffer.grow(capacity)?;
        Ok(buffer)
    }

    pub(crate) fn new(budget: &RequestBudget) -> Self {
        Self {
            bytes: Vec::new(),
            reservation: budget.reservation(),
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn push(&mut self, data: &[u8]) -> Result<(), BudgetExhausted> {
        let length = self.bytes.len() + data.len();
        if length > self.bytes.capacity() {
            self.grow(length.next_power_of_two())?;
        }
        self.bytes.extend_from_slice(data);
        Ok(())
    }

    fn grow(&mut self, capacity: usize) -> Result<(), BudgetExhausted> {
        self.reservation.resize(capacity)?;
        self.bytes.reserve_exact(capacity - self.bytes.len());
        Ok(())
    }

    /// The contents, which keep the reservation until they are dropped.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
