//! The in-memory response body, and helpers that build responses.

pub(super) mod decision;
pub(super) mod notice;
pub(super) mod problem;

use std::{
    fmt::NumBuffer,
    pin::Pin,
    task::{Context, Poll},
};

use axum::body::Body;
use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use hyper::body::{Frame, SizeHint};
use serde::Serialize;

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// The response header with advice for which the body has no place.
pub(super) const WARNING: HeaderName = HeaderName::from_static("tollgate-warning");
pub(super) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
/// The largest chunk that a body yields. hyper copies each chunk into the connection's write
/// buffer, so that head and body leave together. This bounds how far a large response grows that
/// buffer.
pub(super) const MAX_CHUNK: usize = 1 << 14;

/// A response body that is complete in memory.
#[derive(Debug, Default)]
pub(crate) struct ResponseBody(Bytes);

impl ResponseBody {
    pub(super) const fn new(body: Bytes) -> Self {
        Self(body)
    }

    /// The bytes that have not been yielded yet.
    pub(super) fn into_bytes(self) -> Bytes {
        self.0
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let rest = &mut self.0;
        let chunk = match rest.len() {
            0 => return Poll::Ready(None),
            1..=MAX_CHUNK => std::mem::take(rest),
            _ => rest.split_to(MAX_CHUNK),
        };
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(u64::try_from(self.0.len()).unwrap_or(u64::MAX))
    }
}

pub(super) fn respond(
    status: StatusCode,
    media: HeaderValue,
    body: impl Into<Body>,
) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, media);
    response
}

pub(super) fn plain_text(status: StatusCode, line: String) -> Response<Body> {
    respond(status, TEXT, line.into_bytes())
}

pub(super) fn to_json<T: Serialize>(value: &T) -> Vec<u8> {
    let mut body = Vec::new();
    let written = serde_json::to_writer(&mut body, value);
    debug_assert!(written.is_ok(), "plain structs always serialize");
    body
}

/// Appends a decimal number.
#[inline]
pub(super) fn number(out: &mut BytesMut, number: u64) {
    // Many numbers of a response are 0, and one byte needs no call of `memcpy`.
    match u8::try_from(number) {
        Ok(digit @ ..10) => out.extend_from_slice(&[b'0' | digit]),
        _ => out.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes()),
    }
}

/// Appends text that needs no escaping.
#[inline]
pub(super) fn text(out: &mut BytesMut, text: &str) {
    out.extend_from_slice(text.as_bytes());
}

/// Appends a JSON string.
fn string(out: &mut BytesMut, text: &str) {
    let written = serde_json::to_writer(out.writer(), text);
    debug_assert!(written.is_ok(), "strings always serialize");
}

#[inline]
fn boolean(out: &mut BytesMut, boolean: bool) {
    text(out, if boolean { "true" } else { "false" });
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::BodyExt as _;
    use hyper::body::Body as _;

    use super::{MAX_CHUNK, ResponseBody};

    #[tokio::test]
    async fn chunks_are_bounded() {
        let sizes: [(usize, &[usize]); 4] = [
            (0, &[]),
            (5, &[5]),
            (MAX_CHUNK, &[MAX_CHUNK]),
            (2 * MAX_CHUNK + 1, &[MAX_CHUNK, MAX_CHUNK, 1]),
        ];
        for (length, expected) in sizes {
            let mut body = ResponseBody::new(Bytes::from(vec![7; length]));
            let (mut chunks, mut left) = (Vec::new(), length);
            assert_eq!(body.is_end_stream(), length == 0);
            while let Some(frame) = body.frame().await {
                let chunk = frame.unwrap().into_data().unwrap().len();
                left -= chunk;
                chunks.push(chunk);
                let hint = body.size_hint().exact();
                assert_eq!((hint, body.is_end_stream()), (Some(left as u64), left == 0));
            }
            assert_eq!(chunks, expected);
        }
    }
}
