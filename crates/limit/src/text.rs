//! Formats numbers, times and untrusted text, for a node's messages and for reports.

use jiff::Timestamp;

use crate::units::Nanos;

/// Formats a number in groups of three digits: `1 234 567`.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && digits.len().saturating_sub(at).is_multiple_of(3) {
            text.push(' ');
        }
        text.push(digit);
    }
    text
}

/// Words a wait in one unit, such as `29 days`. It rounds up, so that a reader who waits that long is not early.
#[must_use]
pub fn rounded_wait(seconds: u64) -> String {
    let (count, unit) = match seconds {
        ..60 => (seconds, "second"),
        60..=7_140 => (seconds.div_ceil(60), "minute"),
        7_141..=169_200 => (seconds.div_ceil(3_600), "hour"),
        _ => (seconds.div_ceil(86_400), "day"),
    };
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {unit}{plural}")
}

/// What follows the seconds of a wait in a refusal, such as ` (about 29 days)`. Empty below two hours, so that
/// an hourly sliding window, whose wait can exceed an hour, keeps its released message.
#[must_use]
pub fn long_wait_note(seconds: u64) -> String {
    match seconds {
        ..7_200 => String::new(),
        _ => format!(" (about {})", rounded_wait(seconds)),
    }
}

/// Keeps the first `max_chars` characters, and marks a longer text with an ellipsis.
pub fn shorten(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", text.split_at(end).0),
        None => text.to_owned(),
    }
}

/// Escapes the control and text-direction characters that a terminal would interpret.
pub fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_unprintable(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Whether a character is a control, breaks a line, or changes the direction of text.
#[must_use]
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats a Unix time in UTC, to the second.
#[must_use]
pub fn format_time(nanos: Nanos) -> String {
    let whole = (nanos.as_nanos() / 1_000_000_000).saturating_mul(1_000_000_000);
    // 64 bits of nanoseconds end in 2554, far before jiff's last year.
    Timestamp::from_nanosecond(whole.into()).map_or_else(|_late| String::new(), |it| it.to_string())
}
