//! One batch of frames: decided where they can be at once, else put among those that wait.

use futures_util::stream::FuturesUnordered;
use tollgate_wire::frame::{self, FrameError, MAX_CLIENT_FRAME};

use super::{
    ClientAccess, MAX_OUTPUT, MAX_WAITING, Waiting,
    faults::fault_of_frame,
    request::{self, Started},
    response::Response,
};
use crate::front_end::Limiter;

/// What became of the bytes at hand.
pub(super) struct Batch {
    /// How many of them are done with.
    pub(super) taken: usize,
    /// Set if what follows is no frame, after that was answered.
    pub(super) error: Option<FrameError>,
}

impl Batch {
    /// Decides the frames of `input` until a bound is reached or no whole frame is left.
    pub(super) fn decide<L: Limiter>(
        limiter: &L,
        access: ClientAccess,
        input: &[u8],
        output: &mut Vec<u8>,
        waiting: &FuturesUnordered<Waiting>,
    ) -> Self {
        let mut taken: usize = 0;
        let mut now = None;
        while output.len() < MAX_OUTPUT && waiting.len() < MAX_WAITING {
            let rest = input.get(taken..).unwrap_or_default();
            match frame::split(rest, MAX_CLIENT_FRAME) {
                Ok(Some((frame, length))) => {
                    let now = *now.get_or_insert_with(|| limiter.now());
                    match request::start(limiter, access, now, &frame) {
                        Ok(Started::Now(response)) => response.write(limiter, frame.id, output),
                        Ok(Started::Later(response)) => waiting.push(response),
                        Err(fault) => Response::Fault(fault).write(limiter, frame.id, output),
                    }
                    taken = taken.saturating_add(length);
                }
                Ok(None) => break,
                Err(error) => {
                    Response::Fault(fault_of_frame(error)).write(limiter, claimed_id(rest), output);
                    return Self {
                        taken,
                        error: Some(error),
                    };
                }
            }
        }
        Self { taken, error: None }
    }
}

/// The id of a frame whose length is wrong, where its bytes are there; else 0.
fn claimed_id(bytes: &[u8]) -> u64 {
    let id = bytes.get(5..).and_then(|rest| rest.first_chunk());
    id.map_or(0, |id| u64::from_le_bytes(*id))
}
