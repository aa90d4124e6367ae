//! The owner's deduplication of adjustments (rollbacks, refunds, resets), which other nodes resend until acknowledged.
//!
//! The owner remembers the outcome of each of a sender's last [`ADJUSTMENT_WINDOW`] sequence numbers. A duplicate gets
//! the original's response. An older number is acknowledged but never applied.

/// How many recent sequence numbers the owner can deduplicate.
pub const ADJUSTMENT_WINDOW: usize = 1_024;

/// [`ADJUSTMENT_WINDOW`] in the type of sequence numbers.
pub(super) const WINDOW: u64 = 1_024;

/// What the owner does with an adjustment. All but `Refused` are acknowledged, so the sender stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acceptance {
    /// Not seen before: apply it.
    Fresh,
    /// Already applied: change nothing.
    Repeated,
    /// Rejected now or earlier: change nothing and reject it again. It must never be applied later,
    /// because the sender reroutes a rejected adjustment.
    Refused,
    /// Older than the window, so possibly applied: change nothing.
    TooOld,
}

/// The sequence numbers seen from one sender, as a sliding window like the anti-replay window of DTLS.
///
/// INV-GIVEN-BACK-ONCE: in any order of arrival, a sequence number is `Fresh` at most once, and never
/// after it was `Refused`.
#[derive(Clone, Debug)]
pub struct AdjustmentWindow {
    /// One above the highest number seen.
    next: u64,
    /// For each `n` of the `WINDOW` numbers below `next`, at `n % WINDOW`: what became of it.
    states: [State; ADJUSTMENT_WINDOW],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Unseen,
    Applied,
    Refused,
}

impl AdjustmentWindow {
    /// An empty window.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            next: 0,
            states: [State::Unseen; ADJUSTMENT_WINDOW],
        }
    }

    /// Records an adjustment that this node can apply.
    pub fn accept(&mut self, sequence: u64) -> Acceptance {
        self.record(sequence, State::Applied)
    }

    /// Records an adjustment that this node cannot apply, such as one for a key that it does not decide.
    pub fn refuse(&mut self, sequence: u64) -> Acceptance {
        self.record(sequence, State::Refused)
    }

    /// Marks an accepted adjustment as refused, because applying it failed.
    pub fn mark_refused(&mut self, sequence: u64) {
        if let Some(state) = self.state_of(sequence) {
            *state = State::Refused;
        }
    }

    /// Gives a new number the state `if_unseen`. A known number keeps its state.
    fn record(&mut self, sequence: u64, if_unseen: State) -> Acceptance {
        // `self.next` cannot advance past `u64::MAX`, so that number cannot be tracked.
        if sequence < self.next.saturating_sub(WINDOW) || sequence == u64::MAX {
            return Acceptance::TooOld;
        }
        self.advance_to(sequence);
        let Some(state) = self.state_of(sequence) else {
            return Acceptance::TooOld;
        };
        let before = *state;
        if before == State::Unseen {
            *state = if_unseen;
        }
        match before {
            State::Unseen if if_unseen == State::Applied => Acceptance::Fresh,
            State::Unseen | State::Refused => Acceptance::Refused,
            State::Applied => Acceptance::Repeated,
        }
    }

    /// Slides the window forward, if necessary, to include `sequence`. Resets the entries that it reuses.
    fn advance_to(&mut self, sequence: u64) {
        for new in self.next.max(sequence.saturating_sub(WINDOW))..=sequence {
            if let Some(state) = self.state_of(new) {
                *state = State::Unseen;
            }
        }
        self.next = self.next.max(sequence.saturating_add(1));
    }

    fn state_of(&mut self, sequence: u64) -> Option<&mut State> {
        let index = usize::try_from(sequence % WINDOW).ok()?;
        self.states.get_mut(index)
    }
}

impl Default for AdjustmentWindow {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::{ADJUSTMENT_WINDOW, Acceptance, AdjustmentWindow, WINDOW};

    #[test]
    fn each_number_is_fresh_once() {
        let mut window = AdjustmentWindow::new();
        for sequence in [0, 1, 5, 3, 1_023, 1_024, 4] {
            assert_eq!(window.accept(sequence), Acceptance::Fresh, "{sequence}");
            assert_eq!(window.accept(sequence), Acceptance::Repeated, "{sequence}");
        }
        assert_eq!(u64::try_from(ADJUSTMENT_WINDOW), Ok(WINDOW));
    }

    #[test]
    fn a_rejected_number_is_never_accepted() {
        let mut window = AdjustmentWindow::new();
        assert_eq!(window.refuse(3), Acceptance::Refused);
        assert_eq!(window.accept(3), Acceptance::Refused);
        assert_eq!(window.accept(4), Acceptance::Fresh);
        assert_eq!(window.refuse(4), Acceptance::Repeated, "it was applied");
        assert_eq!(window.accept(3 + WINDOW), Acceptance::Fresh);
        assert_eq!(window.refuse(3), Acceptance::TooOld);
    }

    #[test]
    fn numbers_below_the_window_are_too_old() {
        let mut window = AdjustmentWindow::new();
        assert_eq!(window.accept(5_000), Acceptance::Fresh);
        assert_eq!(window.accept(5_001 - WINDOW), Acceptance::Fresh);
        assert_eq!(window.accept(5_000 - WINDOW), Acceptance::TooOld);
        assert_eq!(window.accept(0), Acceptance::TooOld);
        assert_eq!(window.accept(u64::MAX), Acceptance::TooOld);
        assert_eq!(window.accept(u64::MAX - 1), Acceptance::Fresh);
        assert_eq!(window.accept(5_000), Acceptance::TooOld);
    }

    #[test]
    fn a_jump_clears_the_entries_that_it_passes() {
        for jump in [1, 1_000, WINDOW, WINDOW + 1, 5 * WINDOW] {
            let mut window = AdjustmentWindow::new();
            assert!((0..WINDOW).all(|sequence| window.accept(sequence) == Acceptance::Fresh));
            let highest = WINDOW - 1 + jump;
            assert_eq!(window.accept(highest), Acceptance::Fresh);
            let new = highest.saturating_sub(WINDOW - 1).max(WINDOW)..highest;
            for sequence in new {
                assert_eq!(
                    window.accept(sequence),
                    Acceptance::Fresh,
                    "{sequence} after {jump}"
                );
            }
        }
    }

    proptest! {
        /// INV-GIVEN-BACK-ONCE, and no number within the window is reported as too old.
        #[test]
        fn it_behaves_as_a_set(steps in prop::collection::vec((0_u64..1_500, 0_u64..1_200), 1..400)) {
            let mut window = AdjustmentWindow::new();
            let (mut seen, mut highest) = (BTreeSet::new(), 0);
            for (forward, back) in steps {
                let sequence = (highest + forward / 100).saturating_sub(back);
                let expected = if sequence + WINDOW <= highest && !seen.is_empty() {
                    Acceptance::TooOld
                } else if seen.insert(sequence) {
                    Acceptance::Fresh
                } else {
                    Acceptance::Repeated
                };
                prop_assert_eq!(window.accept(sequence), expected);
                highest = highest.max(sequence);
            }
        }
    }
}
