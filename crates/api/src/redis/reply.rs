//! Writes RESP replies.

use super::error::CommandError;

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    Resp2 = 2,
    Resp3 = 3,
}

/// Encoded replies. An array or map is written as its header, followed by its elements.
#[derive(Debug, Default)]
pub(super) struct Replies(pub(super) Vec<u8>);

impl Replies {
    pub(super) fn simple(&mut self, text: &'static str) -> &mut Self {
        self.line(b'+', text)
    }

    pub(super) fn error(&mut self, error: &CommandError) -> &mut Self {
        self.line(b'-', &error.to_string())
    }

    pub(super) fn integer(&mut self, number: impl itoa::Integer) -> &mut Self {
        self.line(b':', itoa::Buffer::new().format(number))
    }

    pub(super) fn bulk(&mut self, bytes: &[u8]) -> &mut Self {
        self.line(b'$', itoa::Buffer::new().format(bytes.len()));
        self.0.extend_from_slice(bytes);
        self.0.extend_from_slice(b"\r\n");
        self
    }

    pub(super) fn array(&mut self, elements: usize) -> &mut Self {
        self.line(b'*', itoa::Buffer::new().format(elements))
    }

    pub(super) fn map(&mut self, version: Version, pairs: usize) -> &mut Self {
        match version {
            Version::Resp2 => self.array(2 * pairs),
            Version::Resp3 => self.line(b'%', itoa::Buffer::new().format(pairs)),
        }
    }

    pub(super) fn null(&mut self, version: Version) -> &mut Self {
        match version {
            Version::Resp2 => self.line(b'$', "-1"),
            Version::Resp3 => self.line(b'_', ""),
        }
    }

    #[inline]
    fn line(&mut self, kind: u8, text: &str) -> &mut Self {
        self.0.push(kind);
        self.0.extend_from_slice(text.as_bytes());
        self.0.extend_from_slice(b"\r\n");
        self
    }
}
