//! Creates the spans of traced checks: one on the entry node, and a child on each node that decides or relays it.
//!
//! Invariants: no span is created without an exporter; a slow exporter loses spans and never delays a check.

use std::{
    num::NonZeroU64,
    sync::atomic::{AtomicU64, Ordering},
};

use tokio::sync::mpsc;
use tollgate_limit::{DecidedBy, Decision, Nanos, TraceContext, Verdict};

use crate::clock::{Clock, TokioClock};

/// The capacity of the queue to the exporter.
pub const MAX_SPANS: usize = 4_096;

/// One node's work on a traced check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The trace, and this span's own id.
    pub context: TraceContext,
    /// The parent span's id.
    pub parent: NonZeroU64,
    /// The operation that this node performed.
    pub did: SpanOperation,
    /// The start, in nanoseconds of Unix time.
    pub since: u64,
    /// The end, in nanoseconds of Unix time.
    pub until: u64,
    /// Whether the check was admitted.
    pub is_allowed: bool,
}

/// The operation that a span covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SpanOperation {
    /// Answered a check as the entry node. Lists each limit as `policy/name`, with the source of its decision.
    Answer(Vec<(String, DecidedBy)>),
    /// Decided this many limits for a peer, as owner or standby.
    Decide(usize),
    /// Relayed this many limits of a peer's check to another node.
    Relay(usize),
}

#[derive(Debug)]
pub(crate) struct Spans {
    exporter: Option<mpsc::Sender<Span>>,
    clock: TokioClock,
    next: AtomicU64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenSpan {
    pub(crate) context: TraceContext,
    parent: NonZeroU64,
    since: Nanos,
}

impl Spans {
    /// Span ids are hashes of a counter that starts at `seed`, which must therefore differ in each run of a node.
    pub(crate) fn new(exporter: Option<mpsc::Sender<Span>>, clock: TokioClock, seed: u64) -> Self {
        Self {
            exporter,
            clock,
            next: AtomicU64::new(seed),
        }
    }

    /// Starts a child of `parent`. Returns `None` if there is no exporter.
    pub(crate) fn begin(&self, parent: TraceContext, since: Nanos) -> Option<OpenSpan> {
        self.exporter.as_ref()?;
        // The SplitMix64 finalizer is a permutation, so a node's ids are unique.
        let mut id = self.next.fetch_add(1, Ordering::Relaxed);
        id = (id ^ (id >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        id = (id ^ (id >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Some(OpenSpan {
            context: TraceContext {
                trace: parent.trace,
                span: NonZeroU64::new(id ^ (id >> 31)).unwrap_or(NonZeroU64::MIN),
            },
            parent: parent.span,
            since,
        })
    }

    /// Ends the entry node's span.
    pub(crate) fn answered(&self, open: OpenSpan, decision: &Decision) {
        let limits = decision.limits.iter();
        let limits = limits.map(|it| {
            let (policy, name) = (it.policy(), it.limit.name());
            (format!("{policy}/{name}"), it.decider.reported())
        });
        self.end(
            open,
            SpanOperation::Answer(limits.collect()),
            decision.is_allowed(),
        );
    }

    /// Ends the span of a peer's check that this node decided or relayed.
    pub(crate) fn decided(&self, open: OpenSpan, is_relayed: bool, verdicts: &[Verdict]) {
        let did = if is_relayed {
            SpanOperation::Relay(verdicts.len())
        } else {
            SpanOperation::Decide(verdicts.len())
        };
        let is_allowed = verdicts.iter().all(Verdict::is_allowed);
        self.end(open, did, is_allowed);
    }

    fn end(&self, open: OpenSpan, did: SpanOperation, is_allowed: bool) {
        let origin = self.clock.unix_origin();
        let unix = |at: Nanos| origin.saturating_add(at).as_nanos();
        let span = Span {
            context: open.context,
            parent: open.parent,
            did,
            since: unix(open.since),
            until: unix(self.clock.now()),
            is_allowed,
        };
        if let Some(exporter) = &self.exporter {
            // The span is dropped if the queue is full.
            drop(exporter.try_send(span));
        }
    }
}
