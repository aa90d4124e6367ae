//! Converts errors to the faults of the client protocol.

use tollgate_limit::CheckError;
use tollgate_wire::{
    client::{self, FaultKind},
    frame::FrameError,
};

use crate::fault::{Blame, Fault};

/// The longest text of a fault, in bytes: what a client sent is quoted in it, and must not make it longer
/// than a frame.
const MAX_FAULT_TEXT: usize = 1024;

pub(super) fn fault_of_frame(error: FrameError) -> client::Fault {
    let kind = match error {
        FrameError::TooShort { .. } => FaultKind::Malformed,
        FrameError::TooLong { .. } => FaultKind::TooLarge,
    };
    fault(kind, None, error.to_string())
}

pub(super) fn fault_of_check(error: CheckError) -> client::Fault {
    let (blame, found) = Fault::of_check(error);
    let kind = match blame {
        Blame::Field => FaultKind::BadRequest,
        Blame::UnknownPolicy => FaultKind::UnknownPolicy,
        Blame::InlineOff => FaultKind::InlineOff,
    };
    client::Fault {
        kind,
        ..bad_request(found)
    }
}

pub(super) fn bad_request(found: Fault) -> client::Fault {
    let message = format!("{}; expected: {}", cut(found.wrong), found.right);
    fault(FaultKind::BadRequest, Some(cut(found.field)), message)
}

/// Ends a text that quotes what a client sent where it is too long.
fn cut(mut text: String) -> String {
    if text.len() > MAX_FAULT_TEXT {
        text.truncate(text.floor_char_boundary(MAX_FAULT_TEXT));
        text.push_str("...");
    }
    text
}

pub(super) const fn fault(
    kind: FaultKind,
    field: Option<String>,
    message: String,
) -> client::Fault {
    client::Fault {
        kind,
        field,
        message,
    }
}
