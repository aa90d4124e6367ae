//! Decides whether a changed counter is replicated, and how soon.
//!
//! A write makes a counter *due*: it is sent with all others at the end of the current [round](Rounds). The counter
//! becomes *urgent*, and is sent at once, when its unsent units reach 1/32 of its limit, and at least
//! [`MIN_URGENT_UNITS`]. A counter whose window is shorter than [`MIN_REPLICATED_WINDOW`] is not replicated.
//!
//! The `outbox` module queues the counters until they are sent.

use std::num::NonZeroU64;

use tollgate_limit::{Nanos, Window};

/// The longest time that a charge waits before it is ready to be sent. It leaves 50 ms of a second for the delivery.
pub const SEND_AFTER: Nanos = Nanos::from_millis(950);
/// Counters with a shorter window are not replicated, because they would expire before a replica is useful. They are
/// still transferred when their key moves to another node.
pub const MIN_REPLICATED_WINDOW: Nanos = Nanos::from_millis(2000);

/// A counter is urgent when its unsent units reach its limit divided by this.
const URGENT_DIVISOR: u64 = 32;
/// One charge of a small limit can wait, or each would cost a wakeup and a packet. Any other change, and the charge that
/// spends a key, leaves at least this many units unsent.
pub(in crate::store) const MIN_URGENT_UNITS: u64 = 2;
/// The most unsent units that a stored counter can record. The threshold for urgency is capped at this value, so that
/// a counter with a huge limit can still reach it.
pub(in crate::store) const MAX_UNSENT: u64 = (1 << 32) - 1;

/// Divides time into equal rounds, so that all changes of a round share their packets and their write to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rounds {
    pub(super) nanos: NonZeroU64,
}

impl Rounds {
    /// Rounds of 50 ms, which are also the heartbeat of a busy node.
    pub const SHORTEST: Self = Self {
        nanos: NonZeroU64::new(50_000_000).unwrap(),
    };

    /// The longest rounds that leave one of the shortest within `time`. None is longer than [`SEND_AFTER`].
    #[must_use]
    pub fn within(time: Nanos) -> Self {
        let shortest = Self::SHORTEST.nanos;
        let length = time.saturating_sub(Nanos::new(shortest.get()));
        let nanos = Self::SHORTEST.start(length.min(SEND_AFTER)).as_nanos();
        Self {
            nanos: NonZeroU64::new(nanos).unwrap_or(shortest),
        }
    }

    /// When the round that contains `now` began.
    #[must_use]
    pub fn start(self, now: Nanos) -> Nanos {
        now.saturating_sub(Nanos::new(now.as_nanos() % self.nanos))
    }

    /// When the round after it begins.
    #[must_use]
    pub fn end(self, now: Nanos) -> Nanos {
        self.start(now).saturating_add(Nanos::new(self.nanos.get()))
    }
}

/// Which queue a counter must join after a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Urgency {
    /// Neither: it is already queued, or it is not replicated.
    None,
    /// To be sent at the end of the round.
    Due,
    /// To be sent at once.
    Urgent,
}

impl Urgency {
    /// The urgency of a write that raised a counter's unsent units from `before` to `after`. Only the first write and
    /// the one that crosses [`urgent_threshold`] queue the counter. `window_word` is the counter's encoded window.
    #[inline]
    pub(in crate::store) fn after_write(
        window_word: u64,
        limit: u64,
        before: u64,
        after: u64,
    ) -> Self {
        let threshold = urgent_threshold(limit);
        let is_first_write = before == 0;
        let crosses_threshold = before < threshold && after >= threshold;
        let must_queue = is_first_write || crosses_threshold;
        if !must_queue || !is_replicated(window_word) {
            return Self::None;
        }
        if after >= threshold {
            Self::Urgent
        } else {
            Self::Due
        }
    }
}

#[inline]
pub(in crate::store) fn urgent_threshold(limit: u64) -> u64 {
    (limit / URGENT_DIVISOR).clamp(MIN_URGENT_UNITS, MAX_UNSENT)
}

/// Whether a counter is replicated, given its encoded window.
///
/// `window_word` is normally the window's length in nanoseconds. Values below `Window::MIN` are codes instead, for a
/// ban or a calendar window. Those counters are always replicated.
#[inline]
pub(in crate::store) const fn is_replicated(window_word: u64) -> bool {
    window_word < Window::MIN.as_nanos() || window_word >= MIN_REPLICATED_WINDOW.as_nanos()
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Mode, Nanos, SHARD_COUNT};

    use super::{Rounds, SEND_AFTER};
    use crate::store::tests::*;

    fn just_before(instant: Nanos) -> Nanos {
        instant.saturating_sub(Nanos::new(1))
    }

    #[test]
    fn a_round_leaves_time_for_its_delivery() {
        let lengths = [0, 500, 777, 1_000, 60_000].map(|millis| {
            let rounds = Rounds::within(Nanos::from_millis(millis));
            rounds.end(Nanos::ZERO).ceil_millis()
        });
        assert_eq!(lengths, [50, 450, 700, 950, 950]);
    }

    #[test]
    fn the_changes_of_one_round_are_sent_together_at_its_end() {
        let store = store_of(1);
        let start = store.rounds().end(NOW);
        let at = |millis| start.saturating_add(Nanos::from_millis(millis));
        for millis in [0, 1, 949, 950] {
            let request = request(key_in_shard(millis, 1), per_minute(320), 1);
            store.decide(at(millis), &request, Mode::Consume);
        }
        for (deadline, series) in [(950, 3), (1_900, 1)] {
            assert_eq!(store.next_due(), Some(at(deadline)));
            assert!(due(&store, just_before(at(deadline))).is_empty());
            assert_eq!(due(&store, at(deadline)).len(), series);
        }
        assert_eq!(store.next_due(), None);
    }

    #[test]
    fn a_shard_with_many_changes_does_not_wait_for_the_end_of_the_round() {
        for (keys, wait) in [(7, 950), (8, 50)] {
            let store = store_of(1);
            let start = store.rounds().end(NOW);
            for number in 0..keys {
                let request = request(key_in_shard(1, number), per_minute(320), 1);
                store.decide(start, &request, Mode::Consume);
            }
            let deadline = start.saturating_add(Nanos::from_millis(wait));
            assert_eq!(store.next_due(), Some(deadline));
        }
    }

    #[test]
    fn a_round_can_end_early() {
        let store = store_of(1);
        store.decide(NOW, &request(key(1), per_minute(320), 1), Mode::Consume);
        store.end_round(NOW);
        assert_eq!(due(&store, NOW).len(), 1);
    }

    #[test]
    fn a_counter_is_urgent_once_a_large_part_of_its_limit_is_unsent() {
        let store = store_of(1);
        let wide = request(key(1), per_minute(320), 1);
        store.decide(NOW, &wide, Mode::Consume);
        assert!(!store.has_urgent());
        let then = store.rounds().end(NOW);
        assert!(due(&store, just_before(then)).is_empty());
        for _ in 0..8 {
            store.decide(NOW, &wide, Mode::Consume);
        }
        assert!(!store.has_urgent(), "nine of ten");
        assert_eq!(due(&store, then).len(), 1);
        assert!(due(&store, then).is_empty(), "it is sent once");
        for _ in 0..9 {
            store.decide(then, &wide, Mode::Consume);
        }
        assert!(!store.has_urgent());
        store.decide(then, &wide, Mode::Consume);
        assert!(store.has_urgent());
        assert_eq!(due(&store, then).len(), 1);
        assert!(!store.has_urgent());
    }

    #[test]
    fn one_charge_of_a_small_limit_waits_unless_it_spends_the_key() {
        let store = store_of(1);
        let narrow = request(key(2), per_minute(4), 1);
        let charge = || store.decide(NOW, &narrow, Mode::Consume).charged_slice;
        let slice = charge();
        assert!(!store.has_urgent() && due(&store, NOW).is_empty());
        charge();
        assert_eq!(due(&store, NOW).len(), 1, "the second is urgent");
        store.adjust(NOW, &narrow, refund_at(slice));
        let standby = store_of(2);
        merge_all(&standby, NOW, &due(&store, NOW));
        assert_eq!(used_at(&standby, NOW, &narrow), 1, "so is a refund");
        charge();
        charge();
        assert_eq!(due(&store, NOW).len(), 1);
        charge();
        merge_all(&standby, NOW, &due(&store, NOW));
        assert_eq!(used_at(&standby, NOW, &narrow), 4, "so is the last unit");
    }

    #[test]
    fn a_node_without_followers_queues_only_closed_slots() {
        let store = store_of(1);
        let [own, remote] = [1, 2].map(|shard| request(key_in_shard(shard, 1), per_minute(10), 2));
        store.close(&slot_of(&remote));
        store.set_replicated(false);
        for _ in 0..2 {
            store.decide(NOW, &own, Mode::Consume);
            assert_eq!((store.next_due(), store.has_urgent()), (None, false));
        }
        store.decide(NOW, &remote, Mode::Consume);
        let out = due(&store, NOW);
        assert_eq!(
            Vec::from_iter(out.iter().map(|series| series.key)),
            [remote.key]
        );
        assert!(due(&store, later(1)).is_empty());
        store.set_replicated(true);
        store.decide(NOW, &own, Mode::Consume);
        assert_eq!(due(&store, NOW).len(), 1, "the next charge is queued again");
    }

    #[test]
    fn peeks_and_refusals_are_not_sent() {
        let store = store_of(1);
        let one = request(key(1), per_minute(1), 1);
        store.decide(NOW, &one, Mode::Peek);
        assert!(store.decide(NOW, &one, Mode::Consume).is_allowed());
        assert_eq!(due(&store, NOW).len(), 1);
        assert!(!store.decide(NOW, &one, Mode::Consume).is_allowed());
        store.decide(NOW, &one, Mode::Peek);
        assert!(due(&store, later(1)).is_empty());
    }

    #[test]
    fn a_short_window_is_sent_only_in_a_handoff() {
        let store = store_of(1);
        let short = request(key(1), rule(10, 1, 10), 2);
        let long = request(key(1), rule(10, 2, 10), 2);
        store.decide(NOW, &short, Mode::Consume);
        assert!(!store.has_urgent());
        store.decide(NOW, &long, Mode::Consume);
        assert_eq!(due(&store, NOW).len(), 1);
        let mut sealed = Vec::new();
        store.close(&slot_of(&short));
        store.seal(NOW, &slot_of(&short), false, &mut sealed);
        assert_eq!(sealed.len(), 1, "the long one was sent");
        let standby = store_of(2);
        merge_all(&standby, NOW, &sealed);
        assert_eq!((used(&standby, &short), used(&standby, &long)), (2, 0));
    }

    #[test]
    fn an_owner_passes_on_the_series_that_it_merges() {
        let (owner, standby, other) = (store_of(1), store_of(2), store_of(3));
        let request = request(key(1), per_minute(20), 2);
        standby.decide(NOW, &request, Mode::Consume);
        let series = due(&standby, NOW);
        merge_all(&owner, NOW, &series);
        merge_all(&other, NOW, &due(&owner, NOW.saturating_add(SEND_AFTER)));
        assert_eq!(used(&other, &request), 2);
        // A replica does not pass it on.
        let replica = store_of(4);
        replica.close(&slot_of(&request));
        merge_all(&replica, NOW, &series);
        assert!(due(&replica, later(1)).is_empty());
    }

    /// Far more keys than a queue holds, first in one shard and then in all.
    #[test]
    fn keys_that_overflow_the_queues_are_still_sent() {
        for shards in [1, SHARD_COUNT as u64] {
            for limit in [10, 1000] {
                let (store, replica) = (store_of(1), store_of(2));
                let keys = 5000;
                let request_of =
                    |number| request(key_in_shard(number % shards, number), per_minute(limit), 2);
                for number in 0..keys {
                    store.decide(NOW, &request_of(number), Mode::Consume);
                }
                assert_eq!(store.has_urgent(), limit == 10);
                let (mut out, mut calls) = (Vec::new(), 0);
                while store.take_due(later(1), 100, &mut out) {
                    calls += 1;
                    assert!(
                        out.len() <= 400,
                        "about as many as asked for: {}",
                        out.len()
                    );
                    merge_all(&replica, later(1), &out);
                    out.clear();
                }
                merge_all(&replica, later(1), &out);
                assert!(calls > 10, "{calls} calls, {shards} shards, limit {limit}");
                assert!(!store.has_urgent());
                for number in 0..keys {
                    assert_eq!(used(&replica, &request_of(number)), 2, "key {number}");
                }
                assert!(due(&store, later(2)).is_empty(), "each was sent once");
                assert_eq!(store.stats().due, 0);
            }
        }
    }
}
