//! Spans of checks that are part of a recorded trace: one at the node that is asked, and one below it at each node that
//! decides for it or passes it on.
//!
//! Knows nothing of who takes them. Invariants: without a taker nothing is made; a taker that is slow costs spans and
//! never a check: at most [`MAX_SPANS`] wait.

use std::{
    num::NonZeroU64,
    sync::atomic::{AtomicU64, Ordering},
};

use tokio::sync::mpsc;
use tollgate_limit::{DecidedBy, Decision, Nanos, TraceContext, Verdict};

use crate::clock::{Clock, TokioClock};

/// Spans that may wait for their taker.
pub const MAX_SPANS: usize = 4_096;

/// What one node did for a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The trace, and this span's own id.
    pub context: TraceContext,
    /// The span that asked for it.
    pub parent: NonZeroU64,
    /// What was done.
    pub did: Did,
    /// When it began, in nanoseconds of Unix time.
    pub since: u64,
    /// When it ended.
    pub until: u64,
    /// Whether the check was admitted.
    pub is_allowed: bool,
}

/// What a span tells of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Did {
    /// Answered a check: policy and name of each limit, and who decided it.
    Answer(Vec<(String, DecidedBy)>),
    /// Decided so many limits for a peer, as the owner of their keys or as its standby.
    Decide(usize),
    /// Passed so many limits of a peer on to another one, that decided.
    Relay(usize),
}

/// Makes spans, if somebody takes them.
#[derive(Debug)]
pub(crate) struct Spans {
    taker: Option<mpsc::Sender<Span>>,
    clock: TokioClock,
    next: AtomicU64,
}

/// A span that has begun.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenSpan {
    pub(crate) context: TraceContext,
    parent: NonZeroU64,
    since: Nanos,
}

impl Spans {
    /// `seed` is another one for each start of a node.
    pub(crate) fn new(taker: Option<mpsc::Sender<Span>>, clock: TokioClock, seed: u64) -> Self {
        Self {
            taker,
            clock,
            next: AtomicU64::new(seed),
        }
    }

    /// Begins a span below another one; `None` if nobody takes it.
    pub(crate) fn begin(&self, below: TraceContext, since: Nanos) -> Option<OpenSpan> {
        self.taker.as_ref()?;
        // Ids of one node differ since they are a permutation of running numbers (the finalizer of SplitMix64).
        let mut id = self.next.fetch_add(1, Ordering::Relaxed);
        id = (id ^ (id >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        id = (id ^ (id >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Some(OpenSpan {
            context: TraceContext {
                trace: below.trace,
                span: NonZeroU64::new(id ^ (id >> 31)).unwrap_or(NonZeroU64::MIN),
            },
            parent: below.span,
            since,
        })
    }

    /// A check was answered.
    pub(crate) fn answered(&self, begun: OpenSpan, decision: &Decision) {
        let limits = decision.limits.iter();
        let limits = limits.map(|it| {
            let (policy, name) = (it.limit.policy(), it.limit.name());
            (format!("{policy}/{name}"), it.decided_by)
        });
        self.end(begun, Did::Answer(limits.collect()), decision.is_allowed());
    }

    /// A peer's check was decided, by this node or by another one.
    pub(crate) fn decided(&self, begun: OpenSpan, is_relayed: bool, verdicts: &[Verdict]) {
        let did = if is_relayed {
            Did::Relay(verdicts.len())
        } else {
            Did::Decide(verdicts.len())
        };
        let is_allowed = verdicts.iter().all(Verdict::is_allowed);
        self.end(begun, did, is_allowed);
    }

    fn end(&self, begun: OpenSpan, did: Did, is_allowed: bool) {
        let origin = Nanos::from_millis(self.clock.unix_millis_at_origin());
        let unix = |at: Nanos| origin.saturating_add(at).as_nanos();
        let span = Span {
            context: begun.context,
            parent: begun.parent,
            did,
            since: unix(begun.since),
            until: unix(self.clock.now()),
            is_allowed,
        };
        if let Some(taker) = &self.taker {
            // One that is slow goes without.
            drop(taker.try_send(span));
        }
    }
}
