//! UDP packets on their way around a broken link.
//!
//! The dialler of a peer connection sends them as frames on a unidirectional stream. A packet takes
//! two hops, and stays encrypted between its source and its destination.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{CodecError, codec, frame};

/// The version byte of these frames.
const VERSION: u8 = 2;

/// Which of its two hops a packet is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hop {
    /// To the relay, which passes it on to the member at this address.
    To(SocketAddr),
    /// From the relay, which received it from the member at this address.
    From(SocketAddr),
}

/// One relayed packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Relayed<'a> {
    /// Its destination or source.
    pub hop: Hop,
    /// Whether its source has recently received a packet directly from its destination.
    pub hears_directly: bool,
    /// The UDP payload.
    pub packet: &'a [u8],
}

impl<'a> Relayed<'a> {
    /// Appends the packet as a frame.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if it does not fit.
    pub fn put(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        frame::put_versioned(out, VERSION, 0, |body| {
            let start = body.len();
            codec::put(body, &(self.hop, self.hears_directly))?;
            body.extend_from_slice(self.packet);
            codec::fits(body.len().saturating_sub(start))
        })
    }

    /// Reads the body of a frame.
    ///
    /// # Errors
    /// [`CodecError`] if the packet is malformed.
    pub fn read(mut body: &'a [u8]) -> Result<Self, CodecError> {
        let (hop, hears_directly) = codec::take(&mut body)?;
        Ok(Self {
            hop,
            hears_directly,
            packet: body,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let relayed = Relayed {
            hop: Hop::From(([10, 0, 0, 2], 7601).into()),
            hears_directly: true,
            packet: &[7, 8],
        };
        let mut bytes = Vec::new();
        relayed.put(&mut bytes).unwrap();
        let (frame, _) = frame::split(&bytes, 100).unwrap().unwrap();
        assert_eq!(frame.version, 2);
        assert_eq!(frame.body, [1, 0, 10, 0, 0, 2, 251, 177, 29, 1, 7, 8]);
        assert_eq!(Relayed::read(frame.body), Ok(relayed));
        assert!(Relayed::read(&frame.body[..5]).is_err());
    }
}
