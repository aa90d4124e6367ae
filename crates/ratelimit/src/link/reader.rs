//! Reads responses and routes each to its call.

use std::sync::atomic::{AtomicU64, Ordering};

use quinn::RecvStream;
use tollgate_wire::{
    client::read_response,
    frame::{self, Frame, MAX_CLIENT_FRAME},
    version::Protocol,
};

use super::Lost;
use crate::shared::Shared;

const BUFFER: usize = MAX_CLIENT_FRAME;

/// Reads until the connection is lost. Counts each response in `responses`.
pub(super) async fn read(
    mut stream: RecvStream,
    protocol: Protocol,
    shared: &Shared,
    responses: &AtomicU64,
) -> Lost {
    let mut buffer = vec![0; BUFFER];
    let mut filled = 0_usize;
    loop {
        let Some(room) = buffer.get_mut(filled..).filter(|room| !room.is_empty()) else {
            return Lost::protocol_error("a frame that is too long");
        };
        match stream.read(room).await {
            Ok(Some(read)) => filled = filled.saturating_add(read).min(BUFFER),
            Ok(None) => return Lost::protocol_error("an unexpected end of stream"),
            Err(error) => return Lost::network_error(&error),
        }
        let used = match route(
            buffer.get(..filled).unwrap_or_default(),
            protocol,
            shared,
            responses,
        ) {
            Ok(used) => used,
            Err(lost) => return lost,
        };
        if used > 0 {
            buffer.copy_within(used..filled, 0);
            filled = filled.saturating_sub(used);
        }
    }
}

/// Routes every complete frame to its call, and returns the number of bytes consumed.
fn route(
    mut bytes: &[u8],
    protocol: Protocol,
    shared: &Shared,
    responses: &AtomicU64,
) -> Result<usize, Lost> {
    let mut used = 0_usize;
    loop {
        match frame::split(bytes, MAX_CLIENT_FRAME) {
            Ok(Some((frame, length))) => {
                deliver(&frame, protocol, shared)?;
                responses.fetch_add(1, Ordering::Relaxed);
                used = used.saturating_add(length);
                bytes = bytes.get(length..).unwrap_or_default();
            }
            Ok(None) => return Ok(used),
            Err(error) => return Err(Lost::protocol_error(&error.to_string())),
        }
    }
}

fn deliver(frame: &Frame<'_>, protocol: Protocol, shared: &Shared) -> Result<(), Lost> {
    if !protocol.supports(frame.version) {
        return Err(Lost::protocol_error("an unsupported protocol version"));
    }
    let reply =
        read_response(frame.body).map_err(|_error| Lost::protocol_error("a malformed response"))?;
    // Request id 0 carries an error of the whole stream.
    if let (0, Err(fault)) = (frame.id, &reply) {
        return Err(Lost::protocol_error(&format!("a fault: {fault}")));
    }
    shared
        .complete(frame.id, reply)
        .map_err(|_never| Lost::protocol_error("a response with an unknown request id"))
}
