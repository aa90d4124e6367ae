//! Removes the prefixes that grep, syslog, Docker Compose and Kubernetes put before log lines.

use super::{
    text::is_digits,
    time::is_iso_time,
    tokens::{address, word},
};

/// The most prefixes that are removed from one line.
const MAX_PREFIXES: usize = 5;
/// The most words in a syslog header, including the tag.
const MAX_SYSLOG_WORDS: usize = 6;

/// Yields `line`, then `line` without its first prefix, and so on. The caller stops at the first that parses.
pub(super) fn candidates(mut line: &str) -> impl Iterator<Item = &str> {
    let stripped = std::iter::once(line).chain(std::iter::from_fn(move || {
        line = strip(line)?.trim_start();
        Some(line)
    }));
    stripped.take(MAX_PREFIXES + 1)
}

/// Whether `grep -n` numbered the lines. Decided once per log, because `12:2001:db8::1` is also a
/// valid address.
pub(super) fn has_line_numbers(head: &str) -> bool {
    let lines = || head.lines().filter(|line| !line.trim().is_empty()).take(32);
    let starts_address = |(number, rest): (&str, &str)| {
        let is_allocated = matches!(number.parse::<u32>(), Ok(0 | 64 | 2000..4000));
        let rest = word(rest).0.split(',').next().unwrap_or_default();
        // With a port and no brackets, as `haproxy` writes it, the address does not parse.
        is_allocated
            && rest.contains(':')
            && rest.bytes().all(|it| it.is_ascii_hexdigit() || it == b':')
            || address(&format!("{number}:{rest}")).is_some() && address(rest).is_none()
    };
    lines().all(|line| line_number(line).is_some())
        && !lines().filter_map(line_number).all(starts_address)
}

/// Splits `[FILE:]NUMBER:REST` into the number and the rest.
pub(super) fn line_number(line: &str) -> Option<(&str, &str)> {
    let (number, rest) = file_name(line).unwrap_or(line).split_once(':')?;
    is_digits(number).then_some((number, rest))
}

fn strip(line: &str) -> Option<&str> {
    let (first, rest) = word(line);
    if line.starts_with('{') || address(first.trim_end_matches(',')).is_some() {
        return None;
    }
    if let Some(colour) = line.strip_prefix("\x1b[") {
        return colour.split_once('m').map(|(_, rest)| rest);
    }
    if first.starts_with("[pod/") {
        return Some(rest);
    }
    if matches!(first, "stdout" | "stderr") {
        return rest.strip_prefix("F ");
    }
    compose(line)
        .or_else(|| syslog(line))
        .or_else(|| is_iso_time(first).then_some(rest))
        .or_else(|| file_name(line))
}

/// `web-1  | `
fn compose(line: &str) -> Option<&str> {
    let (service, rest) = line.split_once('|')?;
    (!service.trim_end().contains([' ', '"'])).then_some(rest)
}

/// `Mar  3 10:00:00 host nginx[1]: `, with any time format, or an RFC 5424 header.
fn syslog(line: &str) -> Option<&str> {
    if line.starts_with('<') && word(line).0.ends_with(">1") {
        let data = line.splitn(7, ' ').nth(6)?;
        return data
            .strip_prefix("- ")
            .or_else(|| Some(data.split_once("] ")?.1));
    }
    let (header, rest) = line.split_once(": ")?;
    let is_short = header.split_whitespace().nth(MAX_SYSLOG_WORDS).is_none();
    // `2001:db8:: ` is an address, and ` - ` is part of the entry.
    let is_header =
        !header.ends_with(':') && !header.contains(['"', '{']) && !header.contains(" - ");
    (is_short && is_header).then_some(rest)
}

/// `access.log.1:`
fn file_name(line: &str) -> Option<&str> {
    let (name, rest) = line.split_once(':')?;
    let is_name = !name.contains([' ', '"', '{', '['])
        && !name.bytes().all(|byte| byte.is_ascii_hexdigit())
        && !is_iso_time(line);
    (is_name || name == "(standard input)").then_some(rest)
}
