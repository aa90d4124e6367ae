//! Parses a route parameter such as `{id:int}`, in every spelling that web frameworks convert to an integer.

use percent_encoding::percent_decode_str;

/// The digit zero of each script in Unicode 17 (general category Nd), in order. The digits 1 to 9 follow it.
const ZEROS: [u32; 77] = [
    0x30, 0x660, 0x6F0, 0x7C0, 0x966, 0x9E6, 0xA66, 0xAE6, 0xB66, 0xBE6, 0xC66, 0xCE6, 0xD66,
    0xDE6, 0xE50, 0xED0, 0xF20, 0x1040, 0x1090, 0x17E0, 0x1810, 0x1946, 0x19D0, 0x1A80, 0x1A90,
    0x1B50, 0x1BB0, 0x1C40, 0x1C50, 0xA620, 0xA8D0, 0xA900, 0xA9D0, 0xA9F0, 0xAA50, 0xABF0, 0xFF10,
    0x104A0, 0x10D30, 0x10D40, 0x11066, 0x110F0, 0x11136, 0x111D0, 0x112F0, 0x11450, 0x114D0,
    0x11650, 0x116C0, 0x116D0, 0x116DA, 0x11730, 0x118E0, 0x11950, 0x11BF0, 0x11C50, 0x11D50,
    0x11DA0, 0x11DE0, 0x11F50, 0x16130, 0x16A60, 0x16AC0, 0x16B50, 0x16D70, 0x1CCF0, 0x1D7CE,
    0x1D7D8, 0x1D7E2, 0x1D7EC, 0x1D7F6, 0x1E140, 0x1E2F0, 0x1E4F0, 0x1E5F1, 0x1E950, 0x1FBF0,
];

/// The shortest decimal form of a percent-encoded integer of any size; `None` if the text is not one.
///
/// `042`, `+42`, `4_2`, `42.0`, `4%202`, `٤٢`, `0x2a`, `%232a` and `4.2e1` are all 42.
pub(super) fn canonical(encoded: &str) -> Option<String> {
    let decoded = percent_decode_str(encoded).decode_utf8().ok()?;
    // Most frameworks trim white space, and Spring removes it anywhere.
    let is_blank = |it: char| it.is_whitespace() || it.is_control() || it == '\u{feff}';
    let text = match decoded.contains(is_blank) {
        true => decoded.replace(is_blank, "").into(),
        false => decoded,
    };
    as_python_reads(&text)
        .or_else(|| as_javascript_reads(&text))
        .or_else(|| as_spring_reads(&text))
}

/// What `int` and pydantic accept.
fn as_python_reads(text: &str) -> Option<String> {
    let unsigned = text.trim_prefix(['+', '-']);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let digits = whole.chars().filter(|it| *it != '_').map(ascii_digit);
    let digits: String = digits.collect::<Option<_>>()?;
    if digits.is_empty() || !fraction.chars().all(|it| matches!(it, '0' | '_')) {
        return None;
    }
    Some(match digits.trim_start_matches('0') {
        "" => "0".to_owned(),
        magnitude if text.starts_with('-') => format!("-{magnitude}"),
        magnitude => magnitude.to_owned(),
    })
}

/// What else `Number` accepts: other bases, and floating-point numbers that round to an integer.
fn as_javascript_reads(text: &str) -> Option<String> {
    const MAX_EXACT: f64 = 9_007_199_254_740_992.0;
    let radix = match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => 16,
        [b'0', b'o' | b'O', ..] => 8,
        [b'0', b'b' | b'B', ..] => 2,
        _ => {
            let number = text
                .parse::<f64>()
                .ok()
                .filter(|it| it.abs() <= MAX_EXACT)?;
            return as_python_reads(&number.to_string());
        }
    };
    Some(u64::from_str_radix(text.get(2..)?, radix).ok()?.to_string())
}

/// What else Spring accepts: hexadecimal after `#` or a minus sign, also with Unicode digits and full-width letters.
fn as_spring_reads(text: &str) -> Option<String> {
    const FULL_WIDTH_OFFSET: u32 = 0xFEE0;
    let (sign, unsigned) = text.split_at(usize::from(text.starts_with('-')));
    let mut prefixes = ["#", "0x", "0X"].into_iter();
    let digits = prefixes.find_map(|prefix| unsigned.strip_prefix(prefix))?;
    let ascii = digits.chars().map(|digit| match digit {
        'Ａ'..='ｆ' => char::from_u32(u32::from(digit).saturating_sub(FULL_WIDTH_OFFSET)),
        _ => ascii_digit(digit).or(Some(digit)),
    });
    let magnitude = u64::from_str_radix(&ascii.collect::<Option<String>>()?, 16).ok()?;
    as_python_reads(&format!("{sign}{magnitude}"))
}

fn ascii_digit(character: char) -> Option<char> {
    let code = u32::from(character);
    let zero = ZEROS.iter().take_while(|zero| **zero <= code).last()?;
    char::from_digit(code.saturating_sub(*zero), 10)
}

#[cfg(test)]
mod tests {
    use super::canonical;

    #[test]
    fn every_spelling_of_an_integer_has_one_form() {
        for text in [
            "42",
            "0042",
            "+42",
            "4_2",
            "42.00",
            "%2042%0A",
            "%D9%A4%D9%A2",
            "4２",
            "0x2A",
            "%232a",
            "4%202",
            "0%09x2%20A",
            "%23٢Ａ",
            "0o52",
            "0b101010",
            "4.2e1",
            "420E-1",
            "42.00000000000000001",
        ] {
            assert_eq!(canonical(text).as_deref(), Some("42"), "{text}");
        }
        assert_eq!(canonical("-007").as_deref(), Some("-7"));
        assert_eq!(canonical("-%232a").as_deref(), Some("-42"));
        assert_eq!(canonical("-0").as_deref(), Some("0"));
        for text in [
            "", "me", "2fa", "4.2", "_", "+", "1e99", "inf", "NaN", "0x", "%FF", "²", "4:", "%23",
            "%23g",
        ] {
            assert_eq!(canonical(text), None, "{text}");
        }
    }
}
