//! The header `traceparent` (W3C Trace Context, level 1): whether a request is part of a trace that is recorded.

use std::num::NonZeroU64;

use http::{HeaderMap, HeaderName};
use tollgate_limit::TraceContext;

static HEADER: HeaderName = HeaderName::from_static("traceparent");
/// Version, trace, parent and flags, with a dash between each.
const LENGTH: usize = 2 + 1 + 32 + 1 + 16 + 1 + 2;
/// The flag of those that are recorded.
const SAMPLED: u8 = 1;

/// The trace that a request is part of; `None` without one, if it is not recorded, or if the header is broken: then
/// a request is to be taken as if it had none.
pub(super) fn trace_of(headers: &HeaderMap) -> Option<TraceContext> {
    let text = headers.get(&HEADER)?.to_str().ok()?;
    let known = text.get(..LENGTH)?;
    // Later versions may have more behind another dash, version 0 may not.
    let is_whole =
        text.len() == LENGTH || (!text.starts_with("00") && text[LENGTH..].starts_with('-'));
    let is_lower = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-');
    if !is_whole || !known.bytes().all(is_lower) {
        return None;
    }
    let mut parts = known.split('-');
    let mut next = |length: usize| parts.next().filter(|part| part.len() == length);
    let version = next(2)?;
    let trace = u128::from_str_radix(next(32)?, 16).ok()?;
    let span = u64::from_str_radix(next(16)?, 16).ok()?;
    let span = NonZeroU64::new(span)?;
    let flags = u8::from_str_radix(next(2)?, 16).ok()?;
    let is_recorded = version != "ff" && trace != 0 && flags & SAMPLED != 0;
    let trace = trace.to_be_bytes();
    is_recorded.then_some(TraceContext { trace, span })
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use http::{HeaderMap, HeaderValue};
    use tollgate_limit::TraceContext;

    use super::trace_of;

    #[test]
    fn just_whole_headers_of_recorded_traces_count() {
        let of = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("traceparent", HeaderValue::from_str(text).unwrap());
            trace_of(&headers)
        };
        let known = Some(TraceContext {
            trace: 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736_u128.to_be_bytes(),
            span: NonZeroU64::new(0x00f0_67aa_0ba9_02b7).unwrap(),
        });
        let ids = "4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";
        assert_eq!(of(&format!("00-{ids}-01")), known);
        assert_eq!(of(&format!("00-{ids}-03")), known);
        assert_eq!(of(&format!("cc-{ids}-01-what-the-future-holds")), known);
        assert_eq!(trace_of(&HeaderMap::new()), None);
        for broken in [
            String::new(),
            format!("00-{ids}-00"),
            format!("00-{ids}-01-more"),
            format!("cc-{ids}-01.more"),
            format!("ff-{ids}-01"),
            format!("00-{ids}-0"),
            format!("00-{}-01", ids.to_uppercase()),
            format!("00-{}-01", ids.replace('-', "0")),
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01".to_owned(),
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01".to_owned(),
            "0-04bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".to_owned(),
            format!("00-{}+-01", &ids[..48]),
        ] {
            assert_eq!(of(&broken), None, "{broken}");
        }
    }
}
