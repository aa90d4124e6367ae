//! The request by which a node tells every peer that it has reset a key, so that they forget its usage.
//!
//! It has no response.

use tollgate_limit::KeyHash;

use crate::codec::{self, CodecError};

/// The version byte of its frame.
pub const VERSION: u8 = 7;
const VARIANT: u8 = 48;

/// Appends the notice to a body.
///
/// # Errors
/// [`CodecError::TooLarge`] if it does not fit into a frame.
pub fn put(body: &mut Vec<u8>, key: KeyHash) -> Result<(), CodecError> {
    codec::put(body, &(VARIANT, key.high(), key.low()))
}

/// Reads the key of a notice. Returns `None` for any other request.
///
/// # Errors
/// [`CodecError`] if it is malformed.
pub fn read(body: &[u8]) -> Result<Option<KeyHash>, CodecError> {
    let Some(mut rest) = body.strip_prefix(&[VARIANT]) else {
        return Ok(None);
    };
    let (high, low) = codec::take(&mut rest)?;
    codec::end(rest)?;
    Ok(Some(KeyHash::from_halves(high, low)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_fixed() {
        let (key, mut body) = (KeyHash::from_halves(1, 2), Vec::new());
        put(&mut body, key).unwrap();
        assert_eq!(body, [48, 1, 2]);
        assert_eq!(read(&body).unwrap(), Some(key));
        assert_eq!(read(&[47]).unwrap(), None);
        assert!(read(&[48, 1]).is_err() && read(&[48, 1, 2, 3]).is_err());
    }
}
