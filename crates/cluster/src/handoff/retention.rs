//! Decides when to drop the counters of slots that this node no longer needs.

use std::collections::VecDeque;

use tollgate_limit::{Nanos, SlotSet};

/// How long a node keeps the counters of a slot that it no longer holds or replicates.
pub const FORGET_AFTER: Nanos = Nanos::from_millis(10_000);

/// The most deadlines that a [`Retention`] tracks. Further slots join the last deadline and postpone it.
const MAX_DEADLINES: usize = 64;

/// Dropping counters scans their shards, and a node with one worker decides nothing meanwhile. So slots expire in steps.
const SHARDS_PER_STEP: usize = 128;
const STEP_INTERVAL: Nanos = Nanos::from_millis(10);

/// Expires a slot [`FORGET_AFTER`] after it was last needed. A slot that is needed never expires.
#[derive(Debug, Default)]
pub(super) struct Retention {
    needed: SlotSet,
    /// Disjoint sets, in the order of their deadlines.
    expiring: VecDeque<(Nanos, SlotSet)>,
}

impl Retention {
    pub(super) fn set_needed(&mut self, now: Nanos, needed: SlotSet) {
        if needed == self.needed {
            return;
        }
        let newly_unneeded = self.needed.without(&needed);
        let newly_needed = needed.without(&self.needed);
        self.needed = needed;
        for (_, slots) in &mut self.expiring {
            slots.subtract(&newly_needed);
        }
        self.expiring.retain(|(_, slots)| !slots.is_empty());
        if newly_unneeded.is_empty() {
            return;
        }
        let deadline = now.saturating_add(FORGET_AFTER);
        if self.expiring.len() < MAX_DEADLINES {
            self.expiring.push_back((deadline, newly_unneeded));
        } else if let Some((last, slots)) = self.expiring.back_mut() {
            *last = deadline;
            slots.extend(&newly_unneeded);
        }
    }

    /// Takes one step of the expired slots.
    pub(super) fn take_expired(&mut self, now: Nanos) -> SlotSet {
        let mut expired = SlotSet::new();
        while let Some((_, slots)) = self.expiring.pop_front_if(|(at, _)| *at <= now) {
            expired.extend(&slots);
        }
        let mut step = SlotSet::new();
        for shard in expired.shards().take(SHARDS_PER_STEP) {
            step.set_shard(shard, expired.shard_bits(shard));
        }
        expired.subtract(&step);
        if !expired.is_empty() {
            let next_step = now.saturating_add(STEP_INTERVAL);
            let deadline = self
                .next_deadline()
                .map_or(next_step, |next| next.min(next_step));
            self.expiring.push_front((deadline, expired));
        }
        step
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.expiring.front().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::SlotId;

    use super::*;

    #[test]
    fn slots_expire_in_steps_unless_they_are_needed_again() {
        let mut retention = Retention::default();
        retention.set_needed(Nanos::ZERO, SlotSet::all());
        retention.set_needed(Nanos::ZERO, SlotSet::new());
        let needed_again = SlotSet::from_iter([SlotId::new(u16::MAX)]);
        let mut kept = SlotSet::all();
        while let Some(now) = retention.next_deadline() {
            let step = retention.take_expired(now);
            assert_eq!(step.shards().count(), SHARDS_PER_STEP);
            kept.subtract(&step);
            retention.set_needed(now, needed_again.clone());
        }
        assert_eq!(kept, needed_again);
    }
}
