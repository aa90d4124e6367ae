//! A rate limit check, independent of its protocol. Each protocol's server parses its requests into a [`Question`].

use std::{num::NonZeroU64, sync::Arc};

use crate::{
    policy::{Call, Limit},
    request::Attributes,
    units::{Cost, Nanos},
    verdict::Mode,
};

/// The request for one check: its limits, its cost and whether to charge that cost.
#[derive(Clone, Debug)]
pub struct Question<'a> {
    /// The limits to check.
    pub subject: Subject<'a>,
    /// The units to charge; with [`Mode::Peek`], the units that would be charged.
    pub cost: Cost,
    /// Whether the check charges its cost or only reads the counters.
    pub mode: Mode,
    /// Whether concurrency limits take part.
    pub call: Call,
    /// The sampled trace that the check belongs to.
    pub trace: Option<TraceContext>,
}

/// Further terms of a check, which the node that receives it applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckOptions {
    /// The longest delay that the caller accepts. A leaky bucket refuses the check rather than delay it for longer.
    pub max_delay: Option<Nanos>,
    /// Whether to leave the last place in a leaky bucket's queue to callers that are waiting to
    /// enter. A full queue frees a place just as it serves a caller, whose next check would always
    /// take it.
    pub yields: bool,
    /// Whether the costs are estimates. An estimate of zero then needs room for one unit, and can be settled.
    pub is_reservation: bool,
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

/// A span of a sampled trace, identified as in W3C Trace Context. It is passed on and affects no decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace id.
    pub trace: [u8; 16],
    /// The parent span of the work that follows.
    pub span: NonZeroU64,
}
