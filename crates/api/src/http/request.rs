//! The body of a request: bounded in bytes and in time.
//!
//! A body that came in one piece is not copied, and one that is there already costs no timer.

pub(super) mod adjust;
mod attributes;
pub(super) mod check;
pub(super) mod field;
mod inline;
pub(super) mod json;

use std::{future::poll_fn, num::NonZeroU64, pin::pin, task::Poll, time::Duration};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, Request, StatusCode, header};
use http_body_util::BodyExt as _;
use hyper::body::Body;
use thiserror::Error;
use tollgate_limit::TraceContext;

use super::{HttpConfig, MAX_BODY, response::problem::Problem};
use crate::fault::Fault;

/// The most bytes of a body above the bound that are read before it is refused: a client that writes
/// all before it reads would see a reset instead of the answer.
pub(super) const MAX_DRAINED: usize = 4 * MAX_BODY;

/// A body that was not taken. The client's fault.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(super) enum BodyError {
    /// Above [`MAX_BODY`].
    #[error("the request body exceeds 1 MiB")]
    TooLarge,
    /// It did not come in time.
    #[error("timed out reading the request body")]
    TooSlow,
    /// The connection failed, or what came is no HTTP.
    #[error("the request body is incomplete")]
    Broken,
}

impl From<BodyError> for Problem {
    fn from(error: BodyError) -> Self {
        let status = match error {
            BodyError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            BodyError::TooSlow => StatusCode::REQUEST_TIMEOUT,
            BodyError::Broken => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error.to_string())
    }
}

/// A value of `wait` that is neither `true` nor `false`. The client's fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NoTruth;

impl From<NoTruth> for Problem {
    fn from(_: NoTruth) -> Self {
        Fault::new("wait", "invalid boolean", "`true` or `false`").into()
    }
}

/// What a query says of `wait`; the last counts, as do no other parameters.
fn waits(query: &str) -> Result<bool, NoTruth> {
    let mut waits = Ok(false);
    for pair in query.split('&') {
        waits = match pair.strip_prefix("wait=") {
            Some("true") => Ok(true),
            Some("false") => Ok(false),
            Some(_) => Err(NoTruth),
            None => continue,
        };
    }
    waits
}

/// A body that was posted, and what its head says of it.
#[derive(Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each comes from a different header"
)]
pub(super) struct Posted<B> {
    body: B,
    /// Whether it may be read as JSON: it says so, or says nothing.
    pub(super) is_json: bool,
    /// Whether the answer is to be held back for as long as the request should be; the fault of a query
    /// that does not say.
    pub(super) waits: Result<bool, NoTruth>,
    /// The recorded trace that the request is part of.
    pub(super) trace: Option<TraceContext>,
    /// Whether the client sent `Prefer: return=minimal`.
    pub(super) is_minimal: bool,
    /// Whether it was announced to be too large to be read at all.
    is_too_large: bool,
}

impl<B: Body<Data = Bytes>> Posted<B> {
    pub(super) fn new(request: Request<B>) -> Self {
        let (head, body) = request.into_parts();
        let claimed = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        let asks_first = || head.headers.contains_key(header::EXPECT);
        Self {
            is_json: is_json(&head.headers),
            is_minimal: prefers_minimal(&head.headers),
            trace: trace_of(&head.headers),
            waits: head.uri.query().map_or(Ok(false), waits),
            is_too_large: claimed > MAX_DRAINED || (claimed > MAX_BODY && asks_first()),
            body,
        }
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// [`BodyError`]: the client's fault.
    pub(super) async fn collect(self, limit: Duration) -> Result<Bytes, BodyError> {
        if self.is_too_large {
            return Err(BodyError::TooLarge);
        }
        let mut reading = pin!(read(self.body));
        match poll_fn(|context| Poll::Ready(reading.as_mut().poll(context))).await {
            Poll::Ready(read) => read,
            Poll::Pending => tokio::time::timeout(limit, reading)
                .await
                .unwrap_or(Err(BodyError::TooSlow)),
        }
    }
}

/// Reads a body to its end and drops it, so that the connection can go on. What is wrong with it does not
/// matter: of one that is too large or too slow the rest is left, and the connection ends.
pub(super) async fn discard<B: Body<Data = Bytes>>(body: B, limit: Duration) {
    if body.is_end_stream() {
        return;
    }
    let mut body = pin!(body);
    let discarding = async {
        let mut length: usize = 0;
        while let Some(Ok(frame)) = body.frame().await {
            length = length.saturating_add(frame.data_ref().map_or(0, Bytes::len));
            if length > MAX_DRAINED {
                return;
            }
        }
    };
    // It makes no difference whether it came to its end.
    drop(tokio::time::timeout(limit, discarding).await);
}

/// Where nothing is said it is taken for JSON, but not from a browser: a page of another site can send that without
/// asking first, and must not lift a limit. Browsers name the page's origin with every POST.
fn is_json(headers: &HeaderMap) -> bool {
    let Some(media) = headers.get(header::CONTENT_TYPE) else {
        return !headers.contains_key(header::ORIGIN);
    };
    let media = media.as_bytes();
    if media == b"application/json" {
        return true;
    }
    let essence = media.split(|byte| *byte == b';').next().unwrap_or_default();
    essence
        .trim_ascii()
        .eq_ignore_ascii_case(b"application/json")
}

/// Whether the first `return` preference (RFC 7240) is `minimal`.
fn prefers_minimal(headers: &HeaderMap) -> bool {
    static PREFER: HeaderName = HeaderName::from_static("prefer");
    let lines = headers.get_all(&PREFER).into_iter();
    let mut preferences = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    let value = preferences.find_map(|preference| {
        let mut parts = preference
            .split(|byte| matches!(byte, b'=' | b';'))
            .map(<[u8]>::trim_ascii);
        parts
            .next()?
            .eq_ignore_ascii_case(b"return")
            .then(|| parts.next())?
    });
    matches!(value, Some(b"minimal" | b"\"minimal\""))
}

async fn read<B: Body<Data = Bytes>>(body: B) -> Result<Bytes, BodyError> {
    let mut body = pin!(body);
    let mut first = Bytes::new();
    let mut more = BytesMut::new();
    let mut length: usize = 0;
    // Its end is asked first: to wait for a frame that will not come costs as much as one that does.
    while !body.is_end_stream()
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|_error| BodyError::Broken)?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        length = length.saturating_add(data.len());
        if length > MAX_DRAINED {
            return Err(BodyError::TooLarge);
        }
        if length > MAX_BODY {
            continue;
        }
        if first.is_empty() {
            first = data;
            continue;
        }
        if more.is_empty() {
            more.extend_from_slice(&first);
        }
        more.extend_from_slice(&data);
    }
    match (length > MAX_BODY, more.is_empty()) {
        (true, _) => Err(BodyError::TooLarge),
        (false, true) => Ok(first),
        (false, false) => Ok(more.freeze()),
    }
}

/// The whole of a body that is JSON by what its head says.
pub(super) async fn json_body<B: Body<Data = Bytes>>(
    config: &HttpConfig,
    posted: Posted<B>,
    example: &'static str,
) -> Result<Bytes, Problem> {
    let is_json = posted.is_json;
    let body = posted.collect(config.body_timeout).await?;
    if !is_json {
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, SEND_JSON));
    }
    if body.is_empty() {
        return Err(Fault::new("body", "missing", example).into());
    }
    Ok(body)
}

/// What is said of a body that is no JSON after all.
pub(super) fn not_json(body: &[u8], error: &serde_json::Error, example: &'static str) -> Problem {
    let wrong = match std::str::from_utf8(body) {
        Ok(_) => format!("not JSON: {error}"),
        Err(error) => format!("not UTF-8 at byte {}", error.valid_up_to()),
    };
    Fault::new("body", wrong, example).into()
}

const SEND_JSON: &str = "send the body as `Content-Type: application/json`";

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
