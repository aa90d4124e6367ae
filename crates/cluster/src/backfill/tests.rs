//! Tests of backfills.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use tollgate_limit::{Body, CounterKind, Nanos, NodeId, Series, SlotId, SlotSet, WriterId};

use super::{
    BACKFILL_INTERVAL, BACKFILL_SLOTS, BACKFILL_TIMEOUT, Backfill, BackfillScheduler, BackfillTo,
    MAX_BACKFILLS, MAX_SCANNED, MAX_WITHDRAWN,
};
use crate::testing::{at, key_in, node, slots};

fn to(name: &str) -> impl FnMut(SlotId) -> BackfillTo + use<> {
    let peer = node(name);
    move |_slot| BackfillTo::Peer(peer.clone())
}

/// A series in a slot, identified by its version.
fn series(slot: u16, version: u64) -> Series {
    Series {
        key: key_in(slot, version),
        counter: CounterKind::Ban,
        writer: WriterId::new(1),
        version,
        clock: 0,
        body: Body::Tombstone,
    }
}

fn marked(numbers: impl IntoIterator<Item = u16>) -> BackfillScheduler {
    let backfills = BackfillScheduler::new();
    backfills.due_marks().mark_all(&slots(numbers));
    backfills
}

#[track_caller]
fn sent(backfills: &mut BackfillScheduler, now: u64, frames: u64) -> std::ops::Range<u64> {
    let backfill = backfills.poll_backfill(at(now), to("a")).unwrap();
    let withdrawn = backfill.kept.clone();
    backfills.handle_sent(at(now), backfill, (frames, withdrawn))
}

#[test]
fn a_marked_slot_is_owed_until_every_frame_is_acknowledged() {
    let mut backfills = BackfillScheduler::new();
    assert!(backfills.is_all_acknowledged());
    assert_eq!(backfills.poll_backfill(at(0), to("a")), None);
    backfills.due_marks().mark(SlotId::new(7));
    assert!(!backfills.is_all_acknowledged() && backfills.is_owed(SlotId::new(7)));
    let backfill = backfills.poll_backfill(at(0), to("a")).unwrap();
    let expected = Backfill {
        to: Some(node("a")),
        slots: slots([7]),
        kept: Vec::new(),
        room: MAX_WITHDRAWN,
    };
    assert_eq!(backfill, expected);
    let numbers = backfills.handle_sent(at(0), backfill, (2, Vec::new()));
    assert_eq!(numbers, 0..2);
    let before = BACKFILL_TIMEOUT.saturating_sub(Nanos::new(1));
    let repeated = backfills.poll_backfill(before, to("a"));
    assert_eq!(repeated, None, "it is in flight");
    backfills.handle_acknowledged(&node("b"), 0);
    for number in [1, 1, 0, 0] {
        backfills.handle_acknowledged(&node("a"), number);
        assert!(
            backfills.is_owed(SlotId::new(7)),
            "a frame is still unacknowledged"
        );
    }
    backfills.handle_acknowledged(&node("a"), 1);
    assert!(backfills.is_all_acknowledged());
    assert!(!backfills.is_owed(SlotId::new(7)));
}

#[test]
fn a_slot_is_backfilled_once_per_interval() {
    let mut backfills = marked([7]);
    let first = sent(&mut backfills, 0, 1);
    backfills.handle_acknowledged(&node("a"), first.start);
    backfills.due_marks().mark_all(&slots([7, 8]));
    let backfill = backfills.poll_backfill(at(1), to("a")).unwrap();
    assert_eq!(backfill.slots, slots([8]));
    let numbers = backfills.handle_sent(at(1), backfill, (1, Vec::new()));
    assert_eq!(numbers, 1..2, "no number is used twice");
    let before = BACKFILL_INTERVAL.saturating_sub(Nanos::new(1));
    assert_eq!(backfills.poll_backfill(before, to("a")), None);
    let backfill = backfills.poll_backfill(BACKFILL_INTERVAL, to("a")).unwrap();
    assert_eq!(backfill.slots, slots([7]));
}

#[test]
fn a_refund_is_backfilled_at_once() {
    let mut backfills = marked([7]);
    let first = sent(&mut backfills, 0, 1);
    backfills.handle_acknowledged(&node("a"), first.start);
    backfills.due_marks().mark_all(&slots([7, 8]));
    backfills.urgent_marks().mark(SlotId::new(7));
    let backfill = backfills.poll_backfill(at(1), to("a")).unwrap();
    assert_eq!(backfill.slots, slots([7, 8]));
}

#[test]
fn a_leaving_node_backfills_at_once() {
    let mut backfills = marked([7]);
    let first = sent(&mut backfills, 0, 1);
    backfills.due_marks().mark_all(&slots([7]));
    backfills.clear_throttle();
    assert_eq!(
        backfills.poll_backfill(at(1), to("a")),
        None,
        "it is in flight"
    );
    backfills.handle_acknowledged(&node("a"), first.start);
    assert_eq!(sent(&mut backfills, 2, 1), 1..2);
}

#[test]
fn slots_are_grouped_by_owner_and_unreachable_ones_wait() {
    let mut backfills = marked([1, 2, 3, 4, 5]);
    let target = |slot: SlotId| match slot.number() {
        1 | 4 => BackfillTo::Peer(node("a")),
        2 => BackfillTo::Later,
        3 => BackfillTo::Here,
        _ => BackfillTo::Peer(node("b")),
    };
    let mut polled = Vec::new();
    while let Some(backfill) = backfills.poll_backfill(at(0), target) {
        polled.push((backfill.to.clone(), backfill.slots.clone()));
        let frames = backfills.handle_sent(at(0), backfill, (1, Vec::new()));
        assert_eq!(frames.is_empty(), polled.last().unwrap().0.is_none());
    }
    let expected = [
        (Some(node("a")), slots([1, 4])),
        (None, slots([3])),
        (Some(node("b")), slots([5])),
    ];
    assert_eq!(polled, expected);
    assert_eq!(backfills.waiting_slot_count(), 1);
    assert!(!backfills.is_owed(SlotId::new(3)), "its owner has it");
    assert!(backfills.is_owed(SlotId::new(2)));
}

#[test]
fn an_unacknowledged_backfill_is_retried() {
    for is_lost in [true, false] {
        let mut backfills = marked([7]);
        let first = sent(&mut backfills, 0, 1);
        let now = if is_lost {
            backfills.handle_disconnected(&node("b"));
            assert_eq!(backfills.poll_backfill(at(999), to("a")), None);
            backfills.handle_disconnected(&node("a"));
            1_000
        } else {
            let before = BACKFILL_TIMEOUT.saturating_sub(Nanos::new(1));
            assert_eq!(backfills.poll_backfill(before, to("a")), None);
            BACKFILL_TIMEOUT.ceil_millis()
        };
        assert_eq!(sent(&mut backfills, now, 1), 1..2);
        backfills.handle_acknowledged(&node("a"), first.start);
        assert!(
            !backfills.is_all_acknowledged(),
            "the acknowledgement is for the earlier report"
        );
        backfills.handle_acknowledged(&node("a"), 1);
        assert!(backfills.is_all_acknowledged());
    }
}

#[test]
fn withdrawn_series_are_kept_until_acknowledged() {
    let mut backfills = marked([7, 8]);
    let backfill = backfills.poll_backfill(at(100), to("a")).unwrap();
    backfills.handle_unsent(at(100), &backfill, vec![series(7, 1)]);
    assert_eq!(backfills.withdrawn_count(), 1);
    // The series ages while it waits.
    let older = |version, millis| Series {
        clock: at(millis).as_nanos(),
        ..series(7, version)
    };
    let mut backfill = backfills.poll_backfill(at(1_100), to("a")).unwrap();
    assert_eq!(backfill.kept, [older(1, 1_000)]);
    assert_eq!(backfill.slots, slots([7, 8]));
    assert_eq!(backfill.room, MAX_WITHDRAWN - 1);
    let mut withdrawn = std::mem::take(&mut backfill.kept);
    withdrawn.push(series(7, 2));
    let numbers = backfills.handle_sent(at(1_100), backfill, (1, withdrawn));
    assert_eq!(backfills.withdrawn_count(), 2);
    backfills.handle_disconnected(&node("a"));
    assert_eq!(backfills.withdrawn_count(), 2);
    let backfill = backfills.poll_backfill(at(3_100), to("a")).unwrap();
    assert_eq!(backfill.kept, [older(1, 3_000), older(2, 2_000)]);
    let withdrawn = backfill.kept.clone();
    backfills.handle_acknowledged(&node("a"), numbers.start);
    let numbers = backfills.handle_sent(at(3_100), backfill, (1, withdrawn));
    backfills.handle_acknowledged(&node("a"), numbers.start);
    assert_eq!(backfills.withdrawn_count(), 0);
    assert!(backfills.is_all_acknowledged());
}

#[test]
fn backfills_and_withdrawn_series_are_bounded() {
    let mut backfills = marked(0..=u16::MAX);
    let mut in_flight = 0;
    while let Some(backfill) = backfills.poll_backfill(at(0), to("a")) {
        assert_eq!(backfill.slots.len(), BACKFILL_SLOTS);
        let withdrawn = vec![series(7, 1); MAX_WITHDRAWN / MAX_BACKFILLS];
        in_flight += 1;
        let _numbers = backfills.handle_sent(at(0), backfill, (1, withdrawn));
    }
    assert_eq!(in_flight, MAX_BACKFILLS);
    assert_eq!(
        backfills.waiting_slot_count(),
        65_536 - MAX_BACKFILLS * BACKFILL_SLOTS
    );
    backfills.handle_acknowledged(&node("a"), 0);
    let backfill = backfills.poll_backfill(at(0), to("a")).unwrap();
    assert_eq!(
        backfill.room,
        MAX_WITHDRAWN / MAX_BACKFILLS,
        "an acknowledgement makes room"
    );
}

/// The scan reaches a reportable slot behind any number of unreportable ones.
#[test]
fn unreachable_owners_do_not_starve_other_slots() {
    let mut backfills = marked(0..=u16::MAX);
    let last = |slot: SlotId| match slot.number() {
        u16::MAX => BackfillTo::Peer(node("a")),
        _ => BackfillTo::Later,
    };
    let mut polls = 0;
    let backfill = loop {
        polls += 1;
        assert!(polls <= 20);
        let mut scanned = 0;
        let target = |slot| {
            scanned += 1;
            last(slot)
        };
        let backfill = backfills.poll_backfill(at(0), target);
        assert!(scanned <= MAX_SCANNED);
        if let Some(backfill) = backfill {
            break backfill;
        }
    };
    assert_eq!(backfill.slots, slots([u16::MAX]));
}

#[test]
fn no_concurrent_mark_is_lost() {
    let mut backfills = BackfillScheduler::new();
    let marked = backfills.due_marks();
    let mut found = SlotSet::new();
    std::thread::scope(|scope| {
        for thread in 0..4_u16 {
            let marked = &marked;
            scope.spawn(move || {
                for number in 0..10_000 {
                    marked.mark(SlotId::new(number * 4 + thread));
                }
            });
        }
        for now in 0..100 {
            if let Some(backfill) = backfills.poll_backfill(at(now * 2_000), to("a")) {
                found.extend(&backfill.slots);
                let _none = backfills.handle_sent(at(now * 2_000), backfill, (0, Vec::new()));
            }
        }
    });
    let mut now = 1_000_000;
    while let Some(backfill) = backfills.poll_backfill(at(now), to("a")) {
        now += 2_000;
        found.extend(&backfill.slots);
        let _none = backfills.handle_sent(at(now), backfill, (0, Vec::new()));
    }
    assert_eq!(found, slots(0..40_000));
}

/// An event in the model test of backfills under disconnects, send failures and changes of owner.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Counts in a slot: in the local shares if true, otherwise as a standby.
    Count(u16, bool),
    Pass(u64),
    Poll,
    /// A peer acknowledges its oldest frame.
    Acknowledge(bool),
    Disconnect(bool),
    /// The slots change their owner.
    Move,
    FailSends(bool),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0_u16..6, any::<bool>()).prop_map(|(slot, share)| Step::Count(slot, share)),
        2 => (0_u64..3_000).prop_map(Step::Pass),
        4 => Just(Step::Poll),
        4 => any::<bool>().prop_map(Step::Acknowledge),
        1 => any::<bool>().prop_map(Step::Disconnect),
        1 => Just(Step::Move),
        1 => any::<bool>().prop_map(Step::FailSends),
    ]
}

/// A frame in flight, with the count of each slot.
#[derive(Debug)]
struct Frame {
    number: u64,
    counts: BTreeMap<u16, u64>,
    withdrawn: Vec<Series>,
}

/// Six slots whose ownership alternates between two peers.
#[derive(Default)]
struct World {
    backfills: BackfillScheduler,
    now: u64,
    is_moved: bool,
    sends_fail: bool,
    /// The count of each slot, and how much of it owners have received.
    counted: BTreeMap<u16, u64>,
    received: BTreeMap<u16, u64>,
    /// The series now in the local shares, all that ever were, and those that owners have received.
    shares: Vec<Series>,
    all_shares: BTreeSet<u64>,
    received_shares: BTreeSet<u64>,
    frames: BTreeMap<NodeId, Vec<Frame>>,
    last_report: BTreeMap<u16, u64>,
}

impl World {
    fn now(&self) -> Nanos {
        at(self.now)
    }

    fn owner(slot: SlotId, is_moved: bool) -> NodeId {
        let is_even = slot.number().is_multiple_of(2);
        node(if is_even == is_moved { "a" } else { "b" })
    }

    fn count(&mut self, slot: u16, is_share: bool) {
        if is_share {
            let number = u64::try_from(self.all_shares.len()).unwrap();
            self.all_shares.insert(number);
            self.shares.push(series(slot, number));
        } else {
            *self.counted.entry(slot).or_default() += 1;
        }
        self.backfills.due_marks().mark(SlotId::new(slot));
    }

    fn poll(&mut self) -> Result<(), TestCaseError> {
        let is_moved = self.is_moved;
        let target = |slot| BackfillTo::Peer(Self::owner(slot, is_moved));
        while let Some(mut backfill) = self.backfills.poll_backfill(self.now(), target) {
            let to = backfill.to.clone().unwrap();
            let mut counts = BTreeMap::new();
            let mut withdrawn = std::mem::take(&mut backfill.kept);
            for slot in backfill.slots.iter() {
                prop_assert_eq!(&Self::owner(slot, is_moved), &to);
                let number = slot.number();
                let last = self.last_report.insert(number, self.now);
                let passed = last.map_or(BACKFILL_INTERVAL, |last| at(self.now - last));
                prop_assert!(passed >= BACKFILL_INTERVAL, "too soon");
                counts.insert(number, self.counted.get(&number).copied().unwrap_or(0));
            }
            let is_in = |one: &Series| backfill.slots.contains(one.key.slot());
            withdrawn.extend(self.shares.extract_if(.., |one| is_in(one)));
            if self.sends_fail {
                self.backfills
                    .handle_unsent(self.now(), &backfill, withdrawn);
                continue;
            }
            // The withdrawn series go in a second frame.
            let sent = (2, withdrawn.clone());
            let mut numbers = self.backfills.handle_sent(self.now(), backfill, sent);
            let frames = self.frames.entry(to).or_default();
            frames.push(Frame {
                number: numbers.next().unwrap(),
                counts,
                withdrawn: Vec::new(),
            });
            frames.push(Frame {
                number: numbers.next().unwrap(),
                counts: BTreeMap::new(),
                withdrawn,
            });
        }
        Ok(())
    }

    fn acknowledge(&mut self, peer: &NodeId) {
        let frames = self.frames.get_mut(peer);
        let Some(frames) = frames.filter(|frames| !frames.is_empty()) else {
            return;
        };
        let frame = frames.remove(0);
        for (slot, count) in frame.counts {
            let received = self.received.entry(slot).or_default();
            *received = count.max(*received);
        }
        let withdrawn = frame.withdrawn.iter();
        self.received_shares
            .extend(withdrawn.map(|series| series.version));
        self.backfills.handle_acknowledged(peer, frame.number);
    }

    fn take(&mut self, step: Step) -> Result<(), TestCaseError> {
        let peer = |is_first| node(if is_first { "a" } else { "b" });
        match step {
            Step::Count(slot, is_share) => self.count(slot, is_share),
            Step::Pass(millis) => self.now += millis,
            Step::Poll => self.poll()?,
            Step::Acknowledge(is_first) => self.acknowledge(&peer(is_first)),
            Step::Disconnect(is_first) => {
                self.frames.remove(&peer(is_first));
                self.backfills.handle_disconnected(&peer(is_first));
            }
            Step::Move => self.is_moved = !self.is_moved,
            Step::FailSends(sends_fail) => self.sends_fail = sends_fail,
        }
        Ok(())
    }

    /// INV-OWED-UNTIL-ACKNOWLEDGED.
    fn check(&self) -> Result<(), TestCaseError> {
        for (slot, counted) in &self.counted {
            let is_known = self.received.get(slot) >= Some(counted);
            prop_assert!(is_known || self.backfills.is_owed(SlotId::new(*slot)));
            let slot = SlotId::new(*slot);
            prop_assert_eq!(
                self.backfills.owed_slots().contains(slot),
                self.backfills.is_owed(slot)
            );
        }
        Ok(())
    }
}

proptest! {
    /// Despite any losses, owners eventually receive every count, and no series stays behind.
    #[test]
    fn every_count_eventually_reaches_its_owner(
        steps in prop::collection::vec(step(), 0..120),
    ) {
        let mut world = World::default();
        for step in steps {
            world.take(step)?;
            world.check()?;
        }
        world.sends_fail = false;
        for _ in 0..20 {
            world.now += 1_000;
            world.poll()?;
            for peer in [node("a"), node("b")] {
                for _ in 0..50 {
                    world.acknowledge(&peer);
                }
            }
        }
        prop_assert!(world.backfills.is_all_acknowledged());
        prop_assert_eq!(&world.received_shares, &world.all_shares);
        prop_assert_eq!(world.backfills.withdrawn_count(), 0);
        for (slot, counted) in &world.counted {
            prop_assert_eq!(world.received.get(slot), Some(counted));
        }
    }
}
