//! Splits the space-separated, optionally quoted fields of text access logs.

use std::{
    borrow::Cow,
    net::{IpAddr, SocketAddr},
};

use super::text::decode;

/// The first word of `text`, and the text after the white space that follows it.
pub(super) fn word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once([' ', '\t']).unwrap_or((text, ""));
    (word, rest.trim_start())
}

/// The content of the quoted string that starts `text`, still escaped, and the text after it.
///
/// Envoy and Traefik do not escape quotes, so a pair of quotes inside the string does not end it.
pub(super) fn quoted(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix('"')?;
    let mut bytes = inner.bytes().enumerate();
    let (mut first, mut is_nested) = (None, false);
    while let Some((at, byte)) = bytes.next() {
        if byte == b'\\' {
            bytes.next();
        } else if byte == b'"' {
            let rest = inner.get(at + 1..)?;
            let split = Some((inner.get(..at)?, rest.trim_start()));
            let ends_word = rest.starts_with([' ', '\t']);
            if rest.is_empty() || rest.starts_with(" \"") || (ends_word && !is_nested) {
                return split;
            }
            first = first.or(split);
            is_nested = !is_nested;
        }
    }
    first
}

/// The words and quoted strings of `text`.
pub(super) fn tokens(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let (token, rest) = match text.bytes().next()? {
            b'"' => quoted(text)?,
            _ => word(text),
        };
        text = rest;
        Some(token)
    })
}

/// Reverses the `\"`, `\\` and `\xHH` escapes of Apache and nginx.
pub(super) fn unescape(text: &str) -> Cow<'_, str> {
    unescape_with(text, '\\', |rest| match rest.as_bytes() {
        [byte @ (b'"' | b'\\'), ..] => Some((*byte, 1)),
        [b'x', ..] => Some((u8::from_str_radix(rest.get(1..3)?, 16).ok()?, 3)),
        _ => None,
    })
}

/// Reverses the `#HH` escapes in `haproxy` logs.
pub(super) fn unescape_haproxy(text: &str) -> Cow<'_, str> {
    unescape_with(text, '#', |rest| {
        Some((u8::from_str_radix(rest.get(..2)?, 16).ok()?, 2))
    })
}

/// `escape` maps the text after a `marker` to a byte and the length of its escape sequence.
fn unescape_with(
    mut text: &str,
    marker: char,
    escape: fn(&str) -> Option<(u8, usize)>,
) -> Cow<'_, str> {
    if !text.contains(marker) {
        return text.into();
    }
    let mut bytes = Vec::with_capacity(text.len());
    while let Some((before, rest)) = text.split_once(marker) {
        let (byte, length) = escape(rest).unwrap_or((marker as u8, 0));
        bytes.extend(before.bytes().chain([byte]));
        text = rest.get(length..).unwrap_or_default();
    }
    bytes.extend(text.bytes());
    decode(&bytes).into_owned().into()
}

/// The method and target of a request line such as `GET /path?query HTTP/1.1`.
pub(super) fn split_request(line: &str) -> Option<(&str, &str)> {
    let (method, rest) = line.trim_end().split_once(' ')?;
    let target = rest
        .rsplit_once(' ')
        .map_or(rest, |(target, _)| target)
        .trim();
    let is_method = method.starts_with(char::is_alphabetic)
        && method
            .bytes()
            .all(|byte| byte.is_ascii_alphabetic() || byte == b'-');
    (is_method && !target.is_empty()).then_some((method, target))
}

/// Parses an IP address, which may have brackets, a zone or a port.
pub(super) fn address(text: &str) -> Option<IpAddr> {
    let text = text.trim();
    let bare = text.trim_matches(['[', ']']).split('%').next()?;
    let with_port = || text.parse().ok().map(|socket: SocketAddr| socket.ip());
    bare.parse()
        .ok()
        .or_else(with_port)
        .map(|ip| ip.to_canonical())
}
