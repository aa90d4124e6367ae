//! A model test of reports under disconnects, send failures and changes of owner.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use tollgate_limit::{Nanos, NodeId, Series, SlotId};

use super::{REPORT_INTERVAL, ReportScheduler, ReportTo, at, node, series};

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
    /// Sets whether sending fails.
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
    reports: ReportScheduler,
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
        self.reports.due_marks().mark(SlotId::new(slot));
    }

    fn poll(&mut self) -> Result<(), TestCaseError> {
        let is_moved = self.is_moved;
        let target = |slot| ReportTo::Peer(Self::owner(slot, is_moved));
        while let Some(mut report) = self.reports.poll_report(self.now(), target) {
            let to = report.to.clone().unwrap();
            let mut counts = BTreeMap::new();
            let mut withdrawn = std::mem::take(&mut report.kept);
            for slot in report.slots.iter() {
                prop_assert_eq!(&Self::owner(slot, is_moved), &to);
                let number = slot.number();
                let last = self.last_report.insert(number, self.now);
                let passed = last.map_or(REPORT_INTERVAL, |last| at(self.now - last));
                prop_assert!(passed >= REPORT_INTERVAL, "too soon");
                counts.insert(number, self.counted.get(&number).copied().unwrap_or(0));
            }
            let is_in = |one: &Series| report.slots.contains(one.key.slot());
            withdrawn.extend(self.shares.extract_if(.., |one| is_in(one)));
            if self.sends_fail {
                self.reports.handle_unsent(self.now(), &report, withdrawn);
                continue;
            }
            // The withdrawn series go in a second frame.
            let sent = (2, withdrawn.clone());
            let mut numbers = self.reports.handle_sent(self.now(), report, sent);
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
        let Some(frames) = self
            .frames
            .get_mut(peer)
            .filter(|frames| !frames.is_empty())
        else {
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
        self.reports.handle_reported(peer, frame.number);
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
                self.reports.handle_disconnected(&peer(is_first));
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
            prop_assert!(is_known || self.reports.is_unreported(SlotId::new(*slot)));
            let slot = SlotId::new(*slot);
            prop_assert_eq!(
                self.reports.unreported_slots().contains(slot),
                self.reports.is_unreported(slot)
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
        prop_assert!(world.reports.is_all_acknowledged());
        prop_assert_eq!(&world.received_shares, &world.all_shares);
        prop_assert_eq!(world.reports.withdrawn_count(), 0);
        for (slot, counted) in &world.counted {
            prop_assert_eq!(world.received.get(slot), Some(counted));
        }
    }
}
