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
#[doc(hidden)]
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
