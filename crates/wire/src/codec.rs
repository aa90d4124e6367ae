//! The encoding: bincode with little-endian, variable-length integers. No other module names it.
//!
//! Invariant: decoding allocates at most a bounded multiple of the input size, whatever lengths the
//! input claims. Strings and bytes are borrowed before they are copied, and lists are not preallocated.
//! The one exception is [`read_owned`], which has a fixed bound.

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bytes::{Buf, BufMut};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{DeserializeOwned, Error as _},
};
use thiserror::Error;
use tollgate_limit::NodeId;

use crate::frame::{HEADER_LENGTH, MAX_PEER_FRAME};

/// The largest encoded value: the body of a full frame.
const VALUE_LIMIT: usize = MAX_PEER_FRAME - HEADER_LENGTH;

type Config = Configuration<LittleEndian, Varint, Limit<VALUE_LIMIT>>;

const CONFIG: Config = bincode::config::standard().with_limit::<VALUE_LIMIT>();

/// A message cannot be decoded, which is the sender's fault, or cannot be encoded. No state changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum CodecError {
    /// The bytes do not decode.
    #[error("the message is malformed")]
    Malformed,
    /// Bytes were left over.
    #[error("the message has bytes after its end")]
    TrailingBytes,
    /// The value exceeds a bound of its message or buffer.
    #[error("the message does not fit")]
    TooLarge,
}

/// Appends a value to a body.
#[inline]
pub(crate) fn put<T: Serialize>(out: &mut Vec<u8>, value: &T) -> Result<(), CodecError> {
    match bincode::serde::encode_into_std_write(value, out, CONFIG) {
        Ok(written) if written <= VALUE_LIMIT => Ok(()),
        Ok(_) | Err(_) => Err(CodecError::TooLarge),
    }
}

/// Like [`put`] for a `u64`, but faster, as it builds no encoder and appends once.
#[inline]
pub(crate) fn put_u64(out: &mut Vec<u8>, value: u64) {
    match u8::try_from(value) {
        Ok(small @ ..=250) => out.push(small),
        Ok(_) | Err(_) => put_tagged(out, value),
    }
}

/// Out of line, so that [`put_u64`] is small enough to be inlined. Most words of a counter are zero.
#[inline(never)]
fn put_tagged(out: &mut Vec<u8>, value: u64) {
    let bytes = value.to_le_bytes();
    match value {
        ..=0xffff => out.extend_from_slice(&[251, bytes[0], bytes[1]]),
        0x1_0000..=0xffff_ffff => {
            out.extend_from_slice(&[252, bytes[0], bytes[1], bytes[2], bytes[3]]);
        }
        0x1_0000_0000.. => {
            let mut tagged = [253; 9];
            tagged[1..].copy_from_slice(&bytes);
            out.extend_from_slice(&tagged);
        }
    }
}

/// Takes one value off the front of a body.
#[inline]
pub(crate) fn take<'a, T: Deserialize<'a>>(body: &mut &'a [u8]) -> Result<T, CodecError> {
    let decoded = bincode::serde::borrow_decode_from_slice(body, CONFIG);
    let (value, read) = decoded.map_err(|_error| CodecError::Malformed)?;
    *body = body.get(read..).ok_or(CodecError::Malformed)?;
    Ok(value)
}

/// Reads a whole body as a type that owns its strings and lists. A false length can allocate up to eight times the size
/// of a frame, so this suits only the reply to a request of this node.
pub(crate) fn read_owned<T: DeserializeOwned>(body: &[u8]) -> Result<T, CodecError> {
    // bincode counts eight bytes against its limit for an integer that takes one.
    let config = CONFIG.with_limit::<{ 8 * VALUE_LIMIT }>();
    let decoded = bincode::serde::decode_from_slice(body, config);
    let (value, read) = decoded.map_err(|_error| CodecError::Malformed)?;
    end(body.get(read..).ok_or(CodecError::Malformed)?)?;
    Ok(value)
}

/// Like [`take`] for a `u64`, but several times faster, as it builds no decoder.
#[inline]
pub(crate) fn take_u64(body: &mut &[u8]) -> Result<u64, CodecError> {
    let (value, rest) = match **body {
        [small @ ..=250, ref rest @ ..] => (small.into(), rest),
        [251, a, b, ref rest @ ..] => (u16::from_le_bytes([a, b]).into(), rest),
        [252, a, b, c, d, ref rest @ ..] => (u32::from_le_bytes([a, b, c, d]).into(), rest),
        [253, ref rest @ ..] => {
            let (bytes, rest) = rest.split_first_chunk().ok_or(CodecError::Malformed)?;
            (u64::from_le_bytes(*bytes), rest)
        }
        _ => return Err(CodecError::Malformed),
    };
    *body = rest;
    Ok(value)
}

/// Like [`take_u64`], for a length or an index.
#[inline]
pub(crate) fn take_usize(body: &mut &[u8]) -> Result<usize, CodecError> {
    usize::try_from(take_u64(body)?).map_err(|_error| CodecError::Malformed)
}

/// Appends a list of at most `max_len` values.
pub(crate) fn put_list<T>(
    body: &mut Vec<u8>,
    max_len: usize,
    list: &[T],
    put_value: fn(&mut Vec<u8>, &T) -> Result<(), CodecError>,
) -> Result<(), CodecError> {
    if list.len() > max_len {
        return Err(CodecError::TooLarge);
    }
    put(body, &list.len())?;
    list.iter().try_for_each(|value| put_value(body, value))
}

/// Takes a list of at most `max_len` values off the front of a body.
pub(crate) fn take_list<T>(
    body: &mut &[u8],
    max_len: usize,
    take_value: fn(&mut &[u8]) -> Result<T, CodecError>,
) -> Result<Vec<T>, CodecError> {
    let count: usize = take(body)?;
    if count > max_len {
        return Err(CodecError::Malformed);
    }
    (0..count).map(|_| take_value(body)).collect()
}

/// Reads an owned string. It borrows first, so that a false length allocates nothing.
pub(crate) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    <&str>::deserialize(deserializer).map(str::to_owned)
}

/// Reads a list. It grows with the items that are there, so that a false length allocates nothing.
pub(crate) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    deserializer.deserialize_seq(ListVisitor(Vec::new()))
}

struct ListVisitor<T>(Vec<T>);

impl<'de, T: Deserialize<'de>> serde::de::Visitor<'de> for ListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: serde::de::SeqAccess<'de>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
        while let Some(item) = items.next_element()? {
            self.0.push(item);
        }
        Ok(self.0)
    }
}

/// Reads a [`list`] of names and values.
pub(crate) fn pairs<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<(String, String)>, D::Error> {
    let pairs = list::<D, (&str, &str)>(deserializer)?.into_iter();
    Ok(pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect())
}

/// Reads a node name, and rejects one that is too long.
pub(crate) fn name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<&'de str, D::Error> {
    let name = <&str>::deserialize(deserializer)?;
    if name.len() > NodeId::MAX_LENGTH {
        return Err(D::Error::custom("a name is too long"));
    }
    Ok(name)
}

/// Fails if a body is longer than what fits into a frame.
pub(crate) const fn fits(body: usize) -> Result<(), CodecError> {
    if body <= VALUE_LIMIT {
        Ok(())
    } else {
        Err(CodecError::TooLarge)
    }
}

/// Fails if anything is left of a body.
#[inline]
pub(crate) const fn end(body: &[u8]) -> Result<(), CodecError> {
    if body.is_empty() {
        Ok(())
    } else {
        Err(CodecError::TrailingBytes)
    }
}

/// Encodes one part of a gossip packet; writes nothing if it does not fit.
///
/// # Errors
/// [`CodecError::TooLarge`] if the buffer has no room for it.
pub fn encode_gossip<T: Serialize>(value: &T, mut out: impl BufMut) -> Result<(), CodecError> {
    let bytes = bincode::serde::encode_to_vec(value, CONFIG);
    let bytes = bytes.map_err(|_error| CodecError::TooLarge)?;
    if bytes.len() > out.remaining_mut() {
        return Err(CodecError::TooLarge);
    }
    out.put_slice(&bytes);
    Ok(())
}

/// Takes one part off the front of a gossip packet, which must be contiguous in memory.
///
/// # Errors
/// [`CodecError::Malformed`] if the bytes do not decode.
pub fn decode_gossip<T: DeserializeOwned>(mut packet: impl Buf) -> Result<T, CodecError> {
    let decoded = bincode::serde::borrow_decode_from_slice(packet.chunk(), CONFIG);
    let (value, read) = decoded.map_err(|_error| CodecError::Malformed)?;
    packet.advance(read);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::{put, put_u64, take, take_u64};

    #[test]
    fn put_u64_agrees_with_bincode_around_every_change_of_length() {
        let powers = (0..64).flat_map(|bit| [(1 << bit) - 1, 1 << bit]);
        for value in powers.chain([250, 251, 252, 0x0102_0304_0506_0708, u64::MAX]) {
            let (mut ours, mut theirs) = (Vec::new(), Vec::new());
            put_u64(&mut ours, value);
            put(&mut theirs, &value).unwrap();
            assert_eq!(ours, theirs, "{value}");
        }
    }

    #[test]
    fn take_u64_agrees_with_bincode_on_every_prefix_and_length() {
        for first in 0..=u8::MAX {
            let bytes: Vec<u8> = std::iter::once(first).chain(1..20).collect();
            for length in 0..bytes.len() {
                let (mut ours, mut theirs) = (&bytes[..length], &bytes[..length]);
                assert_eq!(take_u64(&mut ours), take::<u64>(&mut theirs));
                assert_eq!(ours, theirs);
            }
        }
    }
}
