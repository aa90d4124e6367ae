//! Splits client input into commands, without copying.
//!
//! A command is a flat array of bulk strings, or a line of words. A general RESP decoder would accept nested
//! frames and wait for an announced length; this one rejects both as soon as it has read the header.

use smallvec::SmallVec;
use thiserror::Error;

/// The most arguments of a command, including its name.
pub const MAX_ARGUMENTS: usize = 64;
/// The most bytes of a command as it is sent.
pub const MAX_COMMAND_BYTES: usize = 64 << 10;
/// The most characters of a 64-bit integer.
const MAX_DIGITS: usize = 20;
const CRLF: &[u8] = b"\r\n";

/// A command's name and arguments. It is empty for a blank line or an empty array, which get no reply.
pub type Arguments<'a> = SmallVec<&'a [u8], 6>;

/// Input after which the connection cannot continue. The client's fault.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ProtocolError {
    /// The length of the array is not a number.
    #[error("invalid multibulk length")]
    InvalidCount,
    /// The length of an argument is negative or not a number.
    #[error("invalid bulk length")]
    InvalidLength,
    /// More than [`MAX_ARGUMENTS`].
    #[error("the command has more than 64 arguments")]
    TooManyArguments,
    /// More than [`MAX_COMMAND_BYTES`].
    #[error("the command exceeds 64 KiB")]
    TooLarge,
    /// An array element starts with this byte instead of `$`.
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    NotBulkString(u8),
    /// An argument is longer than announced.
    #[error("expected CRLF after a bulk string")]
    Unterminated,
}

/// Parses the first command of `input`, and returns it with its length in bytes.
///
/// `None` asks for more input, and is only returned for less than [`MAX_COMMAND_BYTES`].
///
/// # Errors
/// [`ProtocolError`] if no further input can make the command valid.
pub fn parse_command(input: &[u8]) -> Result<Option<(Arguments<'_>, usize)>, ProtocolError> {
    let input = input.get(..MAX_COMMAND_BYTES).unwrap_or(input);
    let mut arguments = Arguments::new();
    let length = match input.first() {
        None => None,
        Some(b'*') => array(input, &mut arguments)?,
        Some(_) => inline(input, &mut arguments)?,
    };
    match length {
        Some(length) => Ok(Some((arguments, length))),
        None if input.len() == MAX_COMMAND_BYTES => Err(ProtocolError::TooLarge),
        None => Ok(None),
    }
}

fn array<'a>(
    input: &'a [u8],
    arguments: &mut Arguments<'a>,
) -> Result<Option<usize>, ProtocolError> {
    let Some((count, mut rest)) = number_line(&input[1..], ProtocolError::InvalidCount)? else {
        return Ok(None);
    };
    if count > 0 && count.unsigned_abs() > MAX_ARGUMENTS as u64 {
        return Err(ProtocolError::TooManyArguments);
    }
    for _ in 0..count {
        let header = match rest {
            [] => None,
            [b'$', line @ ..] => number_line(line, ProtocolError::InvalidLength)?,
            [other, ..] => return Err(ProtocolError::NotBulkString(*other)),
        };
        let Some((length, body)) = header else {
            return Ok(None);
        };
        let length = usize::try_from(length).map_err(|_negative| ProtocolError::InvalidLength)?;
        if length.saturating_add(input.len() - body.len() + CRLF.len()) > MAX_COMMAND_BYTES {
            return Err(ProtocolError::TooLarge);
        }
        let Some((argument, after)) = body.split_at_checked(length + CRLF.len()) else {
            return Ok(None);
        };
        arguments.push(
            argument
                .strip_suffix(CRLF)
                .ok_or(ProtocolError::Unterminated)?,
        );
        rest = after;
    }
    Ok(Some(input.len() - rest.len()))
}

/// Reads an integer and CRLF, and returns the integer and the remaining input.
#[inline]
fn number_line(
    input: &[u8],
    invalid: ProtocolError,
) -> Result<Option<(i64, &[u8])>, ProtocolError> {
    let digits = input.iter().take(MAX_DIGITS);
    let digits = digits.take_while(|byte| matches!(byte, b'0'..=b'9' | b'-'));
    match input.split_at(digits.count()) {
        (number, [b'\r', b'\n', rest @ ..]) => Ok(Some((integer(number).ok_or(invalid)?, rest))),
        (_, [] | [b'\r']) => Ok(None),
        (_, _) => Err(invalid),
    }
}

fn inline<'a>(
    input: &'a [u8],
    arguments: &mut Arguments<'a>,
) -> Result<Option<usize>, ProtocolError> {
    let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
        return Ok(None);
    };
    let words = input[..end].split(u8::is_ascii_whitespace);
    arguments.extend(
        words
            .filter(|word| !word.is_empty())
            .take(MAX_ARGUMENTS + 1),
    );
    if arguments.len() > MAX_ARGUMENTS {
        return Err(ProtocolError::TooManyArguments);
    }
    Ok(Some(end + 1))
}

/// Parses a decimal integer with an optional sign, without the UTF-8 validation that `str::parse` needs.
#[inline]
pub(super) fn integer(text: &[u8]) -> Option<i64> {
    let (sign, digits) = match text {
        [b'-', digits @ ..] => (-1, digits),
        [b'+', digits @ ..] | digits => (1, digits),
    };
    let magnitude = digits.iter().try_fold(0_i64, |number, digit| {
        number
            .checked_mul(10)?
            .checked_add(char::from(*digit).to_digit(10)?.into())
    })?;
    (!digits.is_empty()).then_some(sign * magnitude)
}
