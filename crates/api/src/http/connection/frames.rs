//! Tracks the frame boundaries in an HTTP/2 client's bytes.
//!
//! hyper does not show whether it holds part of a request's head, and a read alone may be a PING.

const HEADER_BYTES: usize = 9;
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
const END_HEADERS: u8 = 0x4;

/// The position within the frames that follow the preface. hyper validates them.
#[derive(Debug, Default)]
pub(super) struct Frames {
    header: [u8; HEADER_BYTES],
    header_length: usize,
    /// The bytes before the next frame's header.
    remaining: usize,
    awaits_continuation: bool,
}

impl Frames {
    pub(super) fn advance(&mut self, mut bytes: &[u8]) {
        loop {
            let skipped = self.remaining.min(bytes.len());
            self.remaining -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else {
                return;
            };
            bytes = rest;
            self.header[self.header_length] = *byte;
            self.header_length = (self.header_length + 1) % HEADER_BYTES;
            if self.header_length == 0 {
                let [high, middle, low, kind, flags, ..] = self.header;
                self.remaining = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.awaits_continuation =
                    matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
            }
        }
    }

    /// Whether the bytes so far end within a frame, or between the frames of one head.
    pub(super) const fn is_unfinished(&self) -> bool {
        self.header_length > 0 || self.remaining > 0 || self.awaits_continuation
    }
}
