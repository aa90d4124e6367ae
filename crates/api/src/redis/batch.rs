//! The commands of a pipeline, decided in one call to the limiter and answered in order.

use smallvec::SmallVec;
use tollgate_limit::CounterOperation;

use super::{error::CommandError, reply::Replies, throttle};
use crate::front_end::DirectLimiter;

/// The most commands in a batch or a transaction.
pub(super) const MAX_COMMANDS: usize = 1000;
/// A batch ends once its other replies are this long.
const MAX_REPLY_BYTES: usize = 64 << 10;
/// A pipeline up to this depth needs no reallocation.
const USUAL_DEPTH: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Batch<'a> {
    /// The replies to everything but the operations.
    pub(super) replies: Replies,
    operations: Vec<CounterOperation<'a>>,
    /// For each operation, the offset in `replies` where its reply belongs.
    offsets: SmallVec<[usize; USUAL_DEPTH]>,
    pub(super) commands: u64,
    pub(super) errors: u64,
}

impl<'a> Batch<'a> {
    pub(super) fn push(&mut self, operation: CounterOperation<'a>) {
        if self.operations.is_empty() {
            self.operations.reserve(USUAL_DEPTH);
        }
        self.operations.push(operation);
        self.offsets.push(self.replies.0.len());
    }

    pub(super) fn fail(&mut self, error: &CommandError) {
        self.errors += 1;
        self.replies.error(error);
    }

    pub(super) const fn is_full(&self) -> bool {
        self.commands >= MAX_COMMANDS as u64 || self.replies.0.len() >= MAX_REPLY_BYTES
    }

    /// Decides the operations and appends every reply to `output`.
    pub(super) async fn finish(&self, limiter: &dyn DirectLimiter, output: &mut Replies) {
        let mut copied = 0;
        if !self.operations.is_empty() {
            let states = limiter.count(&self.operations, None).states().await;
            let is_shadow = limiter.switches().shadow;
            for (state, &offset) in states.iter().zip(&self.offsets) {
                if offset > copied {
                    output.0.extend_from_slice(&self.replies.0[copied..offset]);
                    copied = offset;
                }
                throttle::reply(state, is_shadow, output);
            }
        }
        output.0.extend_from_slice(&self.replies.0[copied..]);
    }
}
