//! A rate limit check, independent of its protocol. Each protocol's server parses its requests into a [`Question`].

use std::{num::NonZeroU64, sync::Arc};

use crate::{
    policy::{CallKind, Limit},
    request::Attributes,
    units::{Cost, Nanos},
    verdict::Mode,
};

/// One check: its limits, its cost and whether to charge that cost.
#[derive(Clone, Debug)]
pub struct Question<'a> {
    /// The limits to check.
    pub subject: Subject<'a>,
    /// The units to charge; with [`Mode::Peek`], the units that would be charged.
    pub cost: Cost,
    /// Whether the check charges its cost or only reads the counters.
    pub mode: Mode,
    /// The kind of call. [`CallKind::Acquire`] also takes permits from concurrency limits, which [`CallKind::Check`]
    /// skips.
    pub call: CallKind,
    /// The sampled trace that the check belongs to.
    pub trace: Option<TraceContext>,
}

/// Options that accompany a [`Question`]. The node that the client asked applies them, before it forwards the check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckOptions {
    /// The longest delay that the caller accepts. A leaky bucket refuses the check rather than delay it for longer.
    pub max_delay: Option<Nanos>,
    /// Whether the check must leave the last place in a leaky bucket's queue free for other callers.
    ///
    /// A full queue frees a place just as it serves a caller. If that caller checks again at once, it always wins the
    /// place, and callers that retry after a refusal starve.
    pub yields: bool,
    /// Whether the check is a *reservation*: its cost is an estimate, which the caller corrects later.
    ///
    /// An ordinary check with a cost of zero only reads the counters. A reservation of zero is admitted only if there
    /// is room for one unit, and can be corrected like any other.
    pub is_reservation: bool,
    /// The least time for which the check's receipt stays valid, up to an hour.
    pub receipt_ttl: Option<Nanos>,
    /// How the caller decides to stop waiting.
    pub caller_timeout: CallerTimeout,
    /// Makes the check the report of a response, which charges only the limits that count this status.
    pub response_status: Option<u16>,
}

/// Whether a caller can wait for a throttled owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CallerTimeout {
    /// The caller's timeout is long, or it waits while the node responds to probes.
    #[default]
    Patient,
    /// The caller's timeout may cover only the configured check deadline.
    Short,
}

/// The limits that a check is decided against.
#[derive(Clone, Debug)]
pub enum Subject<'a> {
    /// The limits of a configured policy that match the attributes.
    Policy {
        /// The policy's name.
        name: &'a str,
        /// The request's attributes.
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

impl<'a> Subject<'a> {
    /// The attributes of a policy's check, or the key of an inline limit.
    #[must_use]
    pub const fn attributes(&self) -> &Attributes<'a> {
        match self {
            Self::Policy { attributes, .. }
            | Self::Inline {
                key: attributes, ..
            } => attributes,
        }
    }
}

/// A span of a sampled trace, identified as in W3C Trace Context. It is passed on and affects no decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace id.
    pub trace: [u8; 16],
    /// The parent span of the work that follows.
    pub span: NonZeroU64,
}
