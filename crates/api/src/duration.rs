//! Parses and formats durations such as `250ms`, `10s` and `1h30m`, for JSON and TOML.

use thiserror::Error;
use tollgate_limit::Nanos;

/// Units and their lengths in nanoseconds, the longest first.
const UNITS: [(&str, u64); 6] = [
    ("w", 7 * 24 * 3_600_000_000_000),
    ("d", 24 * 3_600_000_000_000),
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
];

/// An invalid duration.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum DurationError {
    /// The text is not a sequence of numbers with units.
    #[error(
        "a duration is a whole number and a unit, `ms`, `s`, `m`, `h`, `d` or `w`, or a sum such as `1h30m`"
    )]
    Malformed,
    /// The duration does not fit in 64 bits of nanoseconds, about 584 years.
    #[error("a duration must be below 584 years")]
    TooLong,
}

/// Parses one or more terms, each a whole number and a unit. Units must be in descending order and
/// appear at most once.
///
/// # Errors
/// [`DurationError`] if the text is malformed or the duration too long.
pub fn parse(text: &str) -> Result<Nanos, DurationError> {
    let mut rest = text;
    let mut allowed_units: &[(&str, u64)] = &UNITS;
    let mut sum: u64 = 0;
    while !rest.is_empty() {
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        let (number, tail) = rest.split_at(digits);
        let letters = tail.bytes().take_while(u8::is_ascii_alphabetic).count();
        let (unit, tail) = tail.split_at(letters);
        let index = allowed_units.iter().position(|(name, _)| *name == unit);
        let (index, false) = (index.ok_or(DurationError::Malformed)?, digits == 0) else {
            return Err(DurationError::Malformed);
        };
        let (_, nanos) = allowed_units.get(index).ok_or(DurationError::Malformed)?;
        let number: u64 = number.parse().map_err(|_error| DurationError::TooLong)?;
        sum = number
            .checked_mul(*nanos)
            .and_then(|term| term.checked_add(sum))
            .ok_or(DurationError::TooLong)?;
        allowed_units = allowed_units
            .get(index.saturating_add(1)..)
            .unwrap_or_default();
        rest = tail;
    }
    if text.is_empty() {
        return Err(DurationError::Malformed);
    }
    Ok(Nanos::new(sum))
}

/// Formats a duration in the syntax of [`parse`], rounded up to a millisecond.
#[must_use]
pub fn render(span: Nanos) -> String {
    let mut left = span.ceil_millis();
    if left == 0 {
        return "0s".to_owned();
    }
    let mut text = String::new();
    for (unit, nanos) in UNITS {
        let millis = nanos / 1_000_000;
        let count = left / millis;
        if count > 0 {
            text.push_str(&count.to_string());
            text.push_str(unit);
            left %= millis;
        }
    }
    text
}

/// As [`render`], rounded to two units for people: `2d5h` or `1h30m`.
#[must_use]
pub fn render_rounded(span: Nanos) -> String {
    let millis = span.ceil_millis();
    let unit = match millis {
        86_400_000.. => 3_600_000,
        3_600_000.. => 60_000,
        _ => 1_000,
    };
    render(Nanos::from_millis((millis + unit / 2) / unit * unit))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollgate_limit::Nanos;

    use super::{DurationError, parse, render};

    #[test]
    fn terms_and_their_sums_parse() {
        for (text, millis) in [
            ("250ms", 250),
            ("10s", 10_000),
            ("1m", 60_000),
            ("1h30m", 5_400_000),
            ("1w2d3h4m5s6ms", 788_645_006),
            ("0s", 0),
            ("007s", 7000),
        ] {
            assert_eq!(parse(text), Ok(Nanos::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn malformed_and_overlong_durations_are_rejected() {
        for text in [
            "",
            "s",
            "7",
            "7 s",
            " 7s",
            "7s ",
            "7 parsecs",
            "7S",
            "-1s",
            "+1s",
            "1.5s",
            "1h1h",
            "30m1h",
            "1s1",
            "1ms1s",
            "٣s",
            "1h\u{0}",
        ] {
            assert_eq!(parse(text), Err(DurationError::Malformed), "{text:?}");
        }
        for text in ["99999999999999999999s", "31000w", "30500w18446744073s"] {
            assert_eq!(parse(text), Err(DurationError::TooLong), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn rendered_durations_parse_back(millis in 0_u64..18_446_744_073_709) {
            let span = Nanos::from_millis(millis);
            prop_assert_eq!(parse(&render(span)), Ok(span));
        }

        #[test]
        fn a_sum_is_the_sum_of_its_terms(h in 0_u64..1000, m in 0_u64..1000, ms in 0_u64..1000) {
            let millis = h * 3_600_000 + m * 60_000 + ms;
            prop_assert_eq!(parse(&format!("{h}h{m}m{ms}ms")), Ok(Nanos::from_millis(millis)));
        }

        #[test]
        fn arbitrary_text_never_panics(text in ".*") {
            let parsed = parse(&text);
            prop_assert!(parsed.is_err() || text.is_ascii());
        }
    }
}
