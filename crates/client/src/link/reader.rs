//! Reads responses and routes each to its call.

use std::sync::atomic::{AtomicBool, Ordering};

use quinn::RecvStream;
use tollgate_wire::{
    client::read_response,
    frame::{self, Frame, MAX_CLIENT_FRAME},
    version::Protocol,
};

use super::Lost;
use crate::shared::Shared;

const BUFFER: usize = MAX_CLIENT_FRAME;

/// Reads until the connection is lost. Sets `responded` at the first response.
pub(super) async fn read(
    mut stream: RecvStream,
    protocol: Protocol,
    shared: &Shared,
    proved: &AtomicBool,
) -> Lost {
    let mut buffer = vec![0; BUFFER];
    let mut filled = 0_usize;
    loop {
        let Some(room) = buffer.get_mut(filled..).filter(|room| !room.is_empty()) else {
            return Lost::by_nonsense("a frame that is too long");
        };
        match stream.read(room).await {
            Ok(Some(read)) => filled = filled.saturating_add(read).min(BUFFER),
            Ok(None) => return Lost::by_nonsense("an unexpected end of stream"),
            Err(error) => return Lost::by_network(&error),
        }
        let used = match route(buffer.get(..filled).unwrap_or_default(), protocol, shared) {
            Ok(used) => used,
            Err(lost) => return lost,
        };
        if used > 0 {
            proved.store(true, Ordering::Relaxed);
            buffer.copy_within(used..filled, 0);
            filled = filled.saturating_sub(used);
        }
    }
}

/// Routes every complete frame to its call, and returns the number of bytes consumed.
fn route(mut bytes: &[u8], protocol: Protocol, shared: &Shared) -> Result<usize, Lost> {
    let mut used = 0_usize;
    loop {
        match frame::split(bytes, MAX_CLIENT_FRAME) {
            Ok(Some((frame, length))) => {
                give(&frame, protocol, shared)?;
                used = used.saturating_add(length);
                bytes = bytes.get(length..).unwrap_or_default();
            }
            Ok(None) => return Ok(used),
            Err(error) => return Err(Lost::by_nonsense(&error.to_string())),
        }
    }
}

fn give(frame: &Frame<'_>, protocol: Protocol, shared: &Shared) -> Result<(), Lost> {
    if !protocol.supports(frame.version) {
        return Err(Lost::by_nonsense("an unsupported protocol version"));
    }
    let reply =
        read_response(frame.body).map_err(|_error| Lost::by_nonsense("a malformed response"))?;
    // Request id 0 carries an error of the whole stream.
    if let (0, Err(fault)) = (frame.id, &reply) {
        return Err(Lost::by_nonsense(&format!("a fault: {fault}")));
    }
    shared
        .complete(frame.id, reply)
        .map_err(|_never| Lost::by_nonsense("a response with an unknown request id"))
}
