//! One check as it is asked, whatever protocol it came by, and why it may be faulty.
//!
//! Knows nothing of HTTP or frames: the edges fill a [`Question`] and map a [`CheckError`].

use std::{num::NonZeroU64, sync::Arc};

use crate::{
    policy::{Call, Limit},
    request::Attributes,
    units::Cost,
    verdict::Mode,
};

/// The policy that a check names unless it names one.
pub const DEFAULT_POLICY: &str = "default";

/// One check.
#[derive(Clone, Debug)]
pub struct Question<'a> {
    /// What is asked about.
    pub subject: Subject<'a>,
    /// What it costs; with [`Mode::Peek`] what it would cost.
    pub cost: Cost,
    /// Whether it consumes.
    pub mode: Mode,
    /// Which limits it meets.
    pub call: Call,
    /// The recorded trace that it is part of.
    pub trace: Option<TraceContext>,
}

/// What a check asks about.
#[derive(Clone, Debug)]
pub enum Subject<'a> {
    /// The limits of a configured policy that match the attributes.
    Policy {
        /// The policy's name.
        name: &'a str,
        /// What is known of the request.
        attributes: Attributes<'a>,
    },
    /// One limit that came with the request; its key attributes are in `key`.
    Inline {
        /// The limit, made by [`Limit::inline`].
        limit: Arc<Limit>,
        /// The key's attributes; each must have a value.
        key: Attributes<'a>,
    },
}

/// A span of a trace that is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace.
    pub trace: [u8; 16],
    /// The span that what is done next belongs to.
    pub span: NonZeroU64,
}
