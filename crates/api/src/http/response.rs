//! The body of an answer: whole in memory, handed out in pieces.
//!
//! A connection copies what it is handed into its one write buffer, so that head and body leave
//! together. The bound of a piece is the bound of what a large answer makes that buffer grow by.

pub(super) mod decision;
pub(super) mod problem;

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Response, StatusCode, header};
use hyper::body::{Frame, SizeHint};
use serde::Serialize;

/// The media type of answers.
pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
/// The most bytes of one piece.
pub(super) const MAX_PIECE: usize = 1 << 14;

/// A body that is whole in memory.
#[derive(Debug, Default)]
pub(super) struct Whole(Bytes);

impl Whole {
    pub(super) const fn new(body: Bytes) -> Self {
        Self(body)
    }

    /// What is left of it.
    pub(super) fn into_bytes(self) -> Bytes {
        self.0
    }
}

impl hyper::body::Body for Whole {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let rest = &mut self.0;
        let piece = match rest.len() {
            0 => return Poll::Ready(None),
            1..=MAX_PIECE => std::mem::take(rest),
            _ => rest.split_to(MAX_PIECE),
        };
        Poll::Ready(Some(Ok(Frame::data(piece))))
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

/// Appends a number.
#[inline]
pub(super) fn number(out: &mut BytesMut, number: u64) {
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

/// Appends text that needs no escaping.
#[inline]
pub(super) fn text(out: &mut BytesMut, text: &str) {
    out.extend_from_slice(text.as_bytes());
}

#[inline]
fn truth(out: &mut BytesMut, truth: bool) {
    text(out, if truth { "true" } else { "false" });
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::BodyExt as _;
    use hyper::body::Body as _;

    use super::{MAX_PIECE, Whole};

    #[tokio::test]
    async fn pieces_are_bounded() {
        let sizes: [(usize, &[usize]); 4] = [
            (0, &[]),
            (5, &[5]),
            (MAX_PIECE, &[MAX_PIECE]),
            (2 * MAX_PIECE + 1, &[MAX_PIECE, MAX_PIECE, 1]),
        ];
        for (length, right) in sizes {
            let mut whole = Whole::new(Bytes::from(vec![7; length]));
            let (mut pieces, mut left) = (Vec::new(), length);
            assert_eq!(whole.is_end_stream(), length == 0);
            while let Some(frame) = whole.frame().await {
                let piece = frame.unwrap().into_data().unwrap().len();
                left -= piece;
                pieces.push(piece);
                let hint = whole.size_hint().exact();
                assert_eq!(
                    (hint, whole.is_end_stream()),
                    (Some(left as u64), left == 0)
                );
            }
            assert_eq!(pieces, right);
        }
    }
}
