//! The bytes of a stream that wait to be decided.
//!
//! A large incomplete frame needs a reservation in the request budget, and must be completed in time. Otherwise it
//! is skipped, and the stream continues with the next frame.

use std::{io, pin::Pin, time::Duration};

use bytes::{Buf as _, BufMut as _, BytesMut};
use futures_util::future::OptionFuture;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::{Sleep, sleep},
};

use crate::front_end::{FREE_BYTES, RequestBudget, Reservation};

/// The most bytes of one read.
const READ_LENGTH: usize = 1 << 16;
/// The time allowed for the rest of a large frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
const LENGTH_BYTES: usize = 4;

pub(super) struct Input {
    bytes: BytesMut,
    reservation: Reservation,
    /// Set while a frame holds the reservation.
    deadline: Option<Pin<Box<Sleep>>>,
    /// The bytes of a skipped frame that have yet to arrive.
    unwanted: usize,
}

/// The result of waiting for input.
pub(super) enum Arrival {
    Data,
    /// The frame with this id was skipped, and needs a fault.
    Skipped {
        id: u64,
        reason: String,
    },
    End {
        is_between_frames: bool,
    },
}

impl Input {
    pub(super) fn new(budget: &RequestBudget) -> Self {
        Self {
            bytes: BytesMut::new(),
            reservation: budget.reservation(),
            deadline: None,
            unwanted: 0,
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Removes whole frames from the front.
    pub(super) fn consume(&mut self, length: usize) {
        self.bytes.advance(length);
        if length > 0 && self.deadline.take().is_some() {
            self.bytes = BytesMut::from(&*self.bytes);
            self.reservation.release();
        }
    }

    /// Reads more input. What is buffered must be the start of one frame with a valid length. Cancel safe.
    pub(super) async fn read(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<Arrival> {
        if self.bytes.len() > FREE_BYTES && self.deadline.is_none() {
            if let Err(error) = self.reservation.resize(self.frame_length()) {
                return Ok(self.skip(error.to_string()));
            }
            self.deadline = Some(Box::pin(sleep(FRAME_TIMEOUT)));
        }
        let limit = match self.unwanted {
            0 => READ_LENGTH,
            unwanted => unwanted.min(FREE_BYTES),
        };
        self.bytes.reserve(limit);
        let mut bounded = (&mut self.bytes).limit(limit);
        let length = tokio::select! {
            biased;
            length = reader.read_buf(&mut bounded) => length?,
            Some(()) = OptionFuture::from(self.deadline.as_mut()) => {
                return Ok(self.skip("timed out reading the frame".to_owned()));
            }
        };
        if length == 0 {
            let is_between_frames = self.bytes.is_empty() && self.unwanted == 0;
            return Ok(Arrival::End { is_between_frames });
        }
        if self.unwanted > 0 {
            self.unwanted -= length;
            self.bytes.clear();
        }
        Ok(Arrival::Data)
    }

    fn skip(&mut self, reason: String) -> Arrival {
        let id = claimed_id(&self.bytes);
        self.unwanted = self.frame_length().saturating_sub(self.bytes.len());
        self.bytes = BytesMut::new();
        self.deadline = None;
        self.reservation.release();
        Arrival::Skipped { id, reason }
    }

    fn frame_length(&self) -> usize {
        let field = self.bytes.first_chunk().copied().unwrap_or_default();
        LENGTH_BYTES + u32::from_le_bytes(field) as usize
    }
}

/// The id in the header of an incomplete or invalid frame, or 0 if the id has not arrived.
pub(super) fn claimed_id(bytes: &[u8]) -> u64 {
    let id = bytes.get(5..).and_then(|rest| rest.first_chunk());
    id.map_or(0, |id| u64::from_le_bytes(*id))
}
