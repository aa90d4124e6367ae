//! Times out the forwarded checks that await one peer's response, with a single timer for all their deadlines.
//!
//! Request numbers are dense and increasing, so requests are stored in a ring indexed by number.
//! Deadlines mostly arrive in order and go into a FIFO queue; the few that do not go into a heap. With
//! ordered deadlines every operation is amortised O(1), and nothing allocates once the rings have grown.
//!
//! Invariants: the numbers in flight span at most [`MAX_IN_FLIGHT`], and every request is removed exactly once.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
};

use thiserror::Error;
use tollgate_limit::Nanos;

/// The most checks in flight to one peer, and the widest span of their request numbers.
pub const MAX_IN_FLIGHT: usize = 65_536;

/// Too many checks are in flight to the peer, or the number is in flight or too far from the others.
/// Nothing was stored and the payload is dropped: fall back.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("more than {MAX_IN_FLIGHT} checks are in flight")]
pub struct Full;

/// A check in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending<T> {
    /// When it was sent.
    pub sent_at: Nanos,
    /// When it times out.
    pub deadline: Nanos,
    /// The caller's data for this check.
    pub payload: T,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    deadline: Nanos,
    number: u64,
}

/// The in-flight checks of one peer.
#[derive(Debug)]
pub struct InFlight<T> {
    /// The request number of `entries[0]`. That entry is always occupied.
    first_number: u64,
    entries: VecDeque<Option<Pending<T>>>,
    len: usize,
    /// Deadlines in ascending order. Those of removed checks are dropped when they reach the front.
    in_order: VecDeque<Due>,
    /// Deadlines that were earlier than the back of `in_order` when they were added.
    out_of_order: BinaryHeap<Reverse<Due>>,
}

impl<T> InFlight<T> {
    /// An empty queue.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            first_number: 0,
            entries: VecDeque::new(),
            len: 0,
            in_order: VecDeque::new(),
            out_of_order: BinaryHeap::new(),
        }
    }

    /// Adds a check that is being sent or resent.
    ///
    /// # Errors
    /// [`Full`] if there is no room for this number.
    pub fn insert(
        &mut self,
        number: u64,
        sent_at: Nanos,
        deadline: Nanos,
        payload: T,
    ) -> Result<(), Full> {
        let entry = self.vacant_entry(number)?;
        *entry = Some(Pending {
            sent_at,
            deadline,
            payload,
        });
        self.len = self.len.saturating_add(1);
        let due = Due { deadline, number };
        match self.in_order.back() {
            Some(last) if deadline < last.deadline => self.out_of_order.push(Reverse(due)),
            Some(_) | None => self.in_order.push_back(due),
        }
        self.purge_stale_deadlines();
        Ok(())
    }

    /// Removes a check whose response has arrived; `None` if it is not in flight.
    pub fn take(&mut self, number: u64) -> Option<Pending<T>> {
        let pending = self.remove(number)?;
        self.trim_fronts();
        Some(pending)
    }

    /// Removes the checks that have timed out, earliest deadline first.
    pub fn expire(&mut self, now: Nanos, mut expired: impl FnMut(u64, Pending<T>)) {
        while let Some(due) = self.next_due() {
            if now < due.deadline {
                return;
            }
            if let Some(pending) = self.remove(due.number) {
                expired(due.number, pending);
            }
            // This drops the deadline of the check just removed, so that the loop advances.
            self.trim_fronts();
        }
    }

    /// Removes all checks in the order of their numbers, after the connection is lost.
    pub fn drain(&mut self, mut lost: impl FnMut(u64, Pending<T>)) {
        let numbers = self.first_number..;
        for (number, entry) in numbers.zip(self.entries.drain(..)) {
            if let Some(pending) = entry {
                lost(number, pending);
            }
        }
        self.len = 0;
        self.in_order.clear();
        self.out_of_order.clear();
    }

    /// The earliest deadline, to which the caller sets its timer.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Nanos> {
        self.next_due().map(|due| due.deadline)
    }

    /// The number of checks in flight.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether no check is in flight.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The vacant entry for a number. Extends the ring at either end to reach it.
    fn vacant_entry(&mut self, number: u64) -> Result<&mut Option<Pending<T>>, Full> {
        if self.entries.is_empty() {
            self.first_number = number;
        }
        if let Some(before) = self.first_number.checked_sub(number) {
            let before = usize::try_from(before).map_err(|_error| Full)?;
            if before.saturating_add(self.entries.len()) > MAX_IN_FLIGHT {
                return Err(Full);
            }
            for _ in 0..before {
                self.entries.push_front(None);
            }
            self.first_number = number;
        }
        let index = self.index_of(number).ok_or(Full)?;
        if index >= MAX_IN_FLIGHT {
            return Err(Full);
        }
        while self.entries.len() <= index {
            self.entries.push_back(None);
        }
        let entry = self.entries.get_mut(index);
        entry.filter(|entry| entry.is_none()).ok_or(Full)
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first_number)?).ok()
    }

    fn remove(&mut self, number: u64) -> Option<Pending<T>> {
        let index = self.index_of(number)?;
        let pending = self.entries.get_mut(index)?.take()?;
        self.len = self.len.saturating_sub(1);
        Some(pending)
    }

    /// Drops vacant entries and stale deadlines from the front of each queue.
    fn trim_fronts(&mut self) {
        while let Some(None) = self.entries.front() {
            self.entries.pop_front();
            self.first_number = self.first_number.saturating_add(1);
        }
        while self.in_order.front().is_some_and(|it| self.is_stale(*it)) {
            self.in_order.pop_front();
        }
        while self
            .out_of_order
            .peek()
            .is_some_and(|it| self.is_stale(it.0))
        {
            self.out_of_order.pop();
        }
    }

    /// Whether a queued deadline belongs to a check that was removed, or was resent with another deadline.
    fn is_stale(&self, due: Due) -> bool {
        let index = self.index_of(due.number);
        let pending = index.and_then(|index| self.entries.get(index)?.as_ref());
        pending.is_none_or(|pending| pending.deadline != due.deadline)
    }

    fn next_due(&self) -> Option<Due> {
        let out_of_order = self.out_of_order.peek().map(|due| due.0);
        let in_order = self.in_order.front().copied();
        in_order.into_iter().chain(out_of_order).min()
    }

    /// Bounds the stale deadlines that pile up behind one long-running check.
    fn purge_stale_deadlines(&mut self) {
        if self.in_order.len() > MAX_DEADLINES || self.out_of_order.len() > MAX_DEADLINES {
            let mut in_order = std::mem::take(&mut self.in_order);
            in_order.retain(|due| !self.is_stale(*due));
            self.in_order = in_order;
            let mut out_of_order = std::mem::take(&mut self.out_of_order);
            out_of_order.retain(|due| !self.is_stale(due.0));
            self.out_of_order = out_of_order;
        }
    }
}

const MAX_DEADLINES: usize = 2 * MAX_IN_FLIGHT;

impl<T> Default for InFlight<T> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use tollgate_limit::Nanos;

    use super::{Full, InFlight, MAX_DEADLINES, MAX_IN_FLIGHT, Pending};

    const fn at(time: u64) -> Nanos {
        Nanos::new(time)
    }

    fn insert(queue: &mut InFlight<u64>, number: u64, deadline: u64) -> Result<(), Full> {
        queue.insert(number, at(0), at(deadline), number)
    }

    fn expired(queue: &mut InFlight<u64>, now: u64) -> Vec<u64> {
        let mut numbers = Vec::new();
        queue.expire(at(now), |number, pending| {
            assert_eq!(number, pending.payload);
            numbers.push(number);
        });
        numbers
    }

    #[test]
    fn a_response_removes_its_check_once() {
        let mut queue = InFlight::new();
        queue.insert(7, at(1), at(21), "seven").unwrap();
        let pending = Pending {
            sent_at: at(1),
            deadline: at(21),
            payload: "seven",
        };
        assert_eq!(queue.take(6), None);
        assert_eq!(queue.take(8), None);
        assert_eq!(queue.take(7), Some(pending));
        assert_eq!(queue.take(7), None);
        assert!(queue.is_empty());
        assert_eq!(queue.next_deadline(), None);
    }

    #[test]
    fn checks_expire_by_deadline_and_not_before() {
        let mut queue = InFlight::new();
        for (number, deadline) in [(0, 20), (1, 30), (2, 10), (3, 30)] {
            insert(&mut queue, number, deadline).unwrap();
        }
        assert_eq!(queue.next_deadline(), Some(at(10)));
        assert!(expired(&mut queue, 9).is_empty());
        assert_eq!(expired(&mut queue, 25), [2, 0]);
        assert_eq!(queue.next_deadline(), Some(at(30)));
        assert_eq!(expired(&mut queue, 30), [1, 3]);
        assert!(queue.is_empty());
    }

    #[test]
    fn a_number_can_be_reused_but_not_while_in_flight() {
        let mut queue = InFlight::new();
        insert(&mut queue, 5, 10).unwrap();
        insert(&mut queue, 6, 10).unwrap();
        assert_eq!(insert(&mut queue, 5, 12), Err(Full), "it is in flight");
        queue.take(5).unwrap();
        insert(&mut queue, 5, 12).unwrap();
        assert_eq!(expired(&mut queue, 11), [6]);
        assert_eq!(expired(&mut queue, 12), [5]);
    }

    #[test]
    fn draining_returns_every_check() {
        let mut queue = InFlight::new();
        for number in [3, 4, 9] {
            insert(&mut queue, number, 10).unwrap();
        }
        queue.take(4).unwrap();
        let mut lost = Vec::new();
        queue.drain(|number, _pending| lost.push(number));
        assert_eq!(lost, [3, 9]);
        assert!(queue.is_empty());
        assert_eq!(queue.next_deadline(), None);
        insert(&mut queue, 10, 10).unwrap();
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn checks_in_flight_are_bounded_in_number_and_span() {
        let mut queue = InFlight::new();
        let most = u64::try_from(MAX_IN_FLIGHT).unwrap();
        for number in 100..100 + most {
            insert(&mut queue, number, 10).unwrap();
        }
        assert_eq!(insert(&mut queue, 100 + most, 10), Err(Full));
        assert_eq!(insert(&mut queue, 99, 10), Err(Full));
        assert_eq!(insert(&mut queue, u64::MAX, 10), Err(Full));
        assert_eq!(queue.len(), MAX_IN_FLIGHT);
        queue.take(101).unwrap();
        assert_eq!(
            insert(&mut queue, 100 + most, 10),
            Err(Full),
            "100 holds the span"
        );
        queue.take(100).unwrap();
        insert(&mut queue, 100 + most, 10).unwrap();
        insert(&mut queue, 101 + most, 10).unwrap();
    }

    /// One slow check must not let the deadlines of later ones pile up.
    #[test]
    fn deadlines_of_answered_checks_do_not_pile_up() {
        let mut queue = InFlight::new();
        insert(&mut queue, 0, 5).unwrap();
        for again in 0..4 * MAX_DEADLINES {
            let deadline = if again % 2 == 0 { 10 } else { 9 };
            insert(&mut queue, 1, deadline).unwrap();
            queue.take(1).unwrap();
        }
        assert!(queue.in_order.len() <= MAX_DEADLINES + 1);
        assert!(queue.out_of_order.len() <= MAX_DEADLINES + 1);
        assert_eq!(expired(&mut queue, 5), [0]);
    }

    /// After a warm-up the rings do not grow any more.
    #[test]
    fn steady_work_allocates_nothing() {
        let mut queue = InFlight::new();
        let mut capacities = Vec::new();
        for number in 0..100_000_u64 {
            insert(&mut queue, number, number + 64).unwrap();
            if number >= 64 {
                queue.take(number - 64).unwrap();
            }
            if number == 1_000 {
                capacities = vec![queue.entries.capacity(), queue.in_order.capacity()];
            }
        }
        let after = vec![queue.entries.capacity(), queue.in_order.capacity()];
        assert_eq!(after, capacities);
        assert_eq!(queue.out_of_order.capacity(), 0);
    }

    #[derive(Clone, Debug)]
    enum Event {
        Insert { back: u64, deadline: u64 },
        Take { back: u64 },
        Expire { now: u64 },
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            4 => (0_u64..3, 0_u64..60).prop_map(|(back, deadline)| Event::Insert { back, deadline }),
            3 => (0_u64..30).prop_map(|back| Event::Take { back }),
            1 => (0_u64..50).prop_map(|now| Event::Expire { now }),
        ]
    }

    proptest! {
        /// The queue is a map from number to deadline, whatever the order of events.
        #[test]
        fn operations_match_a_reference_map(events in prop::collection::vec(event(), 1..200)) {
            let mut queue = InFlight::new();
            let mut model = BTreeMap::new();
            let mut next = 5_u64;
            for event in events {
                match event {
                    Event::Insert { back, deadline } => {
                        next += u64::from(back == 0);
                        let number = next.saturating_sub(back);
                        let free = !model.contains_key(&number);
                        prop_assert_eq!(insert(&mut queue, number, deadline).is_ok(), free);
                        model.entry(number).or_insert(deadline);
                    }
                    Event::Take { back } => {
                        let number = next.saturating_sub(back);
                        let taken = queue.take(number).map(|pending| pending.deadline);
                        prop_assert_eq!(taken, model.remove(&number).map(at));
                    }
                    Event::Expire { now } => {
                        let mut gone = expired(&mut queue, now);
                        prop_assert!(gone.is_sorted_by_key(|number| model[number]));
                        gone.sort_unstable();
                        let due = model.iter().filter(|(_, deadline)| **deadline <= now);
                        let due: Vec<_> = due.map(|(number, _)| *number).collect();
                        prop_assert_eq!(gone, due);
                        model.retain(|_, deadline| *deadline > now);
                    }
                }
                prop_assert_eq!(queue.len(), model.len());
                prop_assert_eq!(queue.next_deadline(), model.values().min().copied().map(at));
            }
        }
    }
}
