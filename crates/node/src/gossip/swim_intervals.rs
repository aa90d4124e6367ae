//! Scales the intervals and limits of gossip with the cluster, and queues the timers of the SWIM library foca.
//!
//! Invariants: a probe ends before the next begins; a packet fits a QUIC datagram on every path.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    num::{NonZeroU8, NonZeroU32, NonZeroUsize},
    time::Duration,
};

use foca::{Config, PeriodicParams, Timer};
use tollgate_limit::Nanos;

use super::identity::Gossiped;

/// The time between probes, which go to the members in turn, while any peer is silent.
pub(super) const PROBE_PERIOD: Duration = Duration::from_millis(500);
/// What an acknowledged probe adds to that time otherwise. A healthy cluster thus probes once a second.
pub(super) const PROBE_REST: Nanos = Nanos::from_millis(500);
/// How long to wait for a direct ack before probing indirectly.
pub(super) const PROBE_RTT: Duration = Duration::from_millis(150);
/// How often updates are gossiped, and to how many members.
const GOSSIP_PERIOD: Duration = Duration::from_millis(100);
const GOSSIP_MEMBERS: usize = 3;
/// How often this node announces itself, which makes the recipient reply with its members.
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(10);
const ANNOUNCE_MEMBERS: usize = 1;
/// How often this node announces itself to down members, which may have recovered, and to how many.
const ANNOUNCE_DOWN_PERIOD: Duration = Duration::from_secs(3);
const ANNOUNCE_DOWN_MEMBERS: usize = 2;
/// The most transmissions of an update by a member. At 3 members every 100 ms, 48 transmissions take 1.6 s, which is
/// nearly the shortest suspicion timeout of 2 s. So a node that is back after a short outage still hears that it is
/// suspected, and that its own suspects are up.
const MAX_TRANSMISSIONS: u8 = 48;
/// With six transmissions by each member, an update misses one member in 400. Pings then reveal the difference.
const MIN_TRANSMISSIONS: u8 = 6;
/// The transmissions of an update by all members together, within those two bounds for each.
const CLUSTER_TRANSMISSIONS: usize = 384;
/// The longest time that gossip takes to declare a crashed member down, in an uncongested cluster of up to a thousand.
pub(crate) const DETECTION_BOUND: Nanos = Nanos::from_millis(15_000);
/// How long a down member is remembered and contacted.
const REMOVE_DOWN_AFTER: Duration = Duration::from_secs(24 * 3600);
/// The largest packet: the smallest datagram that QUIC guarantees, less its overhead.
pub(super) const MAX_PACKET: usize = 1_150;

/// foca's configuration for a cluster of `members`.
pub(super) fn config(members: usize) -> Config {
    let share = u8::try_from(CLUSTER_TRANSMISSIONS / members.max(1)).unwrap_or(u8::MAX);
    let transmissions = share.clamp(MIN_TRANSMISSIONS, MAX_TRANSMISSIONS);
    let members = u32::try_from(members).ok().and_then(NonZeroU32::new);
    let lan = Config::new_lan(members.unwrap_or(NonZeroU32::MIN));
    Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        // 2 * max(1, log10 N) seconds for N members, which is half of the LAN preset's value.
        suspect_to_down_after: lan.suspect_to_down_after / 2,
        remove_down_after: Some(REMOVE_DOWN_AFTER),
        max_transmissions: NonZeroU8::new(transmissions).unwrap_or(lan.max_transmissions),
        max_packet_size: NonZeroUsize::new(MAX_PACKET).unwrap_or(lan.max_packet_size),
        periodic_announce: periodic(ANNOUNCE_PERIOD, ANNOUNCE_MEMBERS),
        periodic_announce_to_down_members: periodic(ANNOUNCE_DOWN_PERIOD, ANNOUNCE_DOWN_MEMBERS),
        periodic_gossip: periodic(GOSSIP_PERIOD, GOSSIP_MEMBERS),
        ..lan
    }
}

/// How long a suspect has to refute a suspicion. A node that was paused for longer may have been declared down.
pub(super) fn suspicion(members: usize) -> Nanos {
    config(members).suspect_to_down_after.into()
}

fn periodic(frequency: Duration, members: usize) -> Option<PeriodicParams> {
    NonZeroUsize::new(members).map(|num_members| PeriodicParams {
        frequency,
        num_members,
    })
}

/// foca's pending timers: a few periodic ones, and one for each suspect or down member.
///
/// Every timer fires. They are ordered by deadline, then by foca's ordering, then by insertion.
#[derive(Debug, Default)]
pub(super) struct Timers {
    heap: BinaryHeap<Reverse<PendingTimer>>,
    inserted: u64,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PendingTimer {
    at: Nanos,
    timer: Timer<Gossiped>,
    number: u64,
}

impl Timers {
    pub(super) fn set(&mut self, at: Nanos, timer: Timer<Gossiped>) {
        self.inserted = self.inserted.wrapping_add(1);
        self.heap.push(Reverse(PendingTimer {
            at,
            timer,
            number: self.inserted,
        }));
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.heap.peek().map(|due| due.0.at)
    }

    /// Removes and returns the timer that waits for `member` to acknowledge a probe.
    pub(super) fn take_indirect_probe(&mut self, member: &Gossiped) -> Option<Timer<Gossiped>> {
        let Reverse(found) = self.heap.iter().find(|Reverse(pending)| {
            matches!(&pending.timer, Timer::SendIndirectProbe { probed_id, .. } if probed_id == member)
        })?;
        let (number, timer) = (found.number, found.timer.clone());
        self.heap
            .retain(|Reverse(pending)| pending.number != number);
        Some(timer)
    }

    /// Delays the next probe by [`PROBE_REST`].
    pub(super) fn postpone_probe(&mut self) {
        let mut timers = std::mem::take(&mut self.heap).into_vec();
        for Reverse(pending) in &mut timers {
            if matches!(pending.timer, Timer::ProbeRandomMember(_)) {
                pending.at = pending.at.saturating_add(PROBE_REST);
            }
        }
        self.heap = timers.into();
    }

    pub(super) fn pop_due(&mut self, now: Nanos) -> Option<Timer<Gossiped>> {
        if self.next_deadline()? > now {
            return None;
        }
        self.heap.pop().map(|due| due.0.timer)
    }
}

#[cfg(test)]
mod tests {
    use foca::Timer;
    use tollgate_limit::Nanos;

    use super::Timers;
    use crate::gossip::{identity::Gossiped, tests::identity};

    const fn at(millis: u64) -> Nanos {
        Nanos::from_millis(millis)
    }

    #[test]
    fn an_ack_takes_only_the_timer_of_its_probe() {
        let [probed, other] = ["a", "b"].map(|name| Gossiped(identity(name, 1)));
        let indirect = Timer::SendIndirectProbe {
            probed_id: probed.clone(),
            token: 0,
        };
        let mut timers = Timers::default();
        timers.set(at(150), indirect.clone());
        timers.set(at(500), Timer::ProbeRandomMember(0));
        assert_eq!(timers.take_indirect_probe(&other), None);
        assert_eq!(timers.take_indirect_probe(&probed), Some(indirect));
        assert_eq!(timers.next_deadline(), Some(at(500)));
    }

    #[test]
    fn timers_fire_by_deadline_then_kind_then_insertion() {
        let down = |name| Timer::RemoveDown(Gossiped(identity(name, 1)));
        let indirect = Timer::SendIndirectProbe {
            probed_id: Gossiped(identity("a", 1)),
            token: 0,
        };
        let mut timers = Timers::default();
        timers.set(at(20), Timer::ProbeRandomMember(0));
        timers.set(at(10), down("b"));
        timers.set(at(10), down("a"));
        timers.set(at(20), indirect.clone());
        timers.set(at(10), Timer::PeriodicGossip(0));
        assert_eq!(timers.next_deadline(), Some(at(10)));
        let mut due = |now| std::iter::from_fn(|| timers.pop_due(now)).collect::<Vec<_>>();
        assert_eq!(due(at(9)), []);
        assert_eq!(
            due(at(19)),
            [Timer::PeriodicGossip(0), down("b"), down("a")]
        );
        assert_eq!(due(at(20)), [indirect, Timer::ProbeRandomMember(0)]);
    }
}
