//! Writes RESP replies, including errors.

use std::{
    fmt::{self, NumBuffer},
    ops::RangeInclusive,
};

use thiserror::Error;

use super::reader::ProtocolError;
use crate::front_end::BudgetExhausted;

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

    pub(super) fn integer(&mut self, number: impl TryInto<i64>) -> &mut Self {
        let number = number.try_into().unwrap_or(i64::MAX);
        self.line(b':', number.format_into(&mut NumBuffer::new()))
    }

    pub(super) fn bulk(&mut self, bytes: &[u8]) -> &mut Self {
        self.line(b'$', bytes.len().format_into(&mut NumBuffer::new()));
        self.0.extend_from_slice(bytes);
        self.0.extend_from_slice(b"\r\n");
        self
    }

    pub(super) fn array(&mut self, elements: usize) -> &mut Self {
        self.line(b'*', elements.format_into(&mut NumBuffer::new()))
    }

    pub(super) fn map(&mut self, version: Version, pairs: usize) -> &mut Self {
        match version {
            Version::Resp2 => self.array(2 * pairs),
            Version::Resp3 => self.line(b'%', pairs.format_into(&mut NumBuffer::new())),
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

/// The most bytes of client input that an error repeats.
const MAX_QUOTED: usize = 48;

/// An error reply. The command changed no counter.
///
/// Clients choose their exception types by the first words, which therefore match Redis's.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(super) enum CommandError {
    #[error("ERR Protocol error: {0}")]
    Protocol(#[from] ProtocolError),
    #[error("ERR Protocol error: timed out waiting for the rest of the command")]
    TimedOut,
    #[error("ERR {0}")]
    Exhausted(#[from] BudgetExhausted),
    #[error("ERR unknown command {0}; Tollgate is a rate limiter, use CL.THROTTLE")]
    UnknownCommand(Quoted),
    #[error("ERR unknown subcommand or wrong number of arguments for {0}")]
    UnknownSubcommand(Quoted),
    #[error("ERR wrong number of arguments for '{name}' command; usage: {name}{parameters}")]
    ArgumentCount {
        name: &'static str,
        parameters: &'static str,
    },
    #[error("ERR {name} must be an integer from {} to {}, got {got}", range.start(), range.end())]
    Number {
        name: &'static str,
        range: RangeInclusive<i64>,
        got: Quoted,
    },
    #[error("ERR syntax error in HELLO option {0}")]
    HelloOption(Quoted),
    #[error("NOPROTO unsupported protocol version; use 2 or 3")]
    Version,
    #[error("ERR DB index is out of range; only database 0 exists")]
    Database,
    #[error("ERR a client name must consist of at most 1024 visible ASCII characters")]
    ClientName,
    #[error("NOAUTH Authentication required.")]
    NotAuthenticated,
    #[error("WRONGPASS invalid username-password pair")]
    WrongPassword,
    #[error("ERR Client sent AUTH, but no password is set")]
    NoPassword,
    #[error("NOPERM CL.THROTTLE is disabled by inline_limits = false")]
    InlineLimitsOff,
    #[error(
        "NOPERM a refund requires redis.token_file, a loopback listener, a unix socket or open_refunds = true"
    )]
    UntrustedRefund,
    #[error("ERR MULTI calls can not be nested")]
    NestedTransaction,
    #[error("ERR {0} without MULTI")]
    NoTransaction(&'static str),
    #[error("ERR a transaction is limited to 1000 commands and 1 MiB")]
    TransactionTooLarge,
    #[error("EXECABORT Transaction discarded because of previous errors.")]
    TransactionAborted,
}

/// Client input, shortened and escaped so that it cannot end the error line or control a terminal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Quoted(String);

impl Quoted {
    pub(super) fn new(input: &[u8]) -> Self {
        let (shown, rest) = input.split_at(input.len().min(MAX_QUOTED));
        let ellipsis = if rest.is_empty() { "" } else { "..." };
        Self(format!("'{}{ellipsis}'", shown.escape_ascii()))
    }
}

impl fmt::Display for Quoted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
