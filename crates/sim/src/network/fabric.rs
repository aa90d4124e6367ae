//! The state behind the network's lock: inboxes, datagrams in flight and injected faults.
//!
//! It has no clock and never waits. The caller passes `now` and wakes the returned wakers.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    net::SocketAddr,
    task::Waker,
    time::Duration,
};

use quinn::udp::EcnCodepoint;
use rand::{SeedableRng, rngs::StdRng};

use super::{
    Datagram, Fate, Record, Trace,
    breaks::Breaks,
    link::{Links, Travel},
};

/// The most datagrams in flight. Further ones are dropped, as by a switch.
const MAX_IN_FLIGHT: usize = 1 << 17;
/// The most datagrams queued at one socket. Further ones are dropped, as by a kernel.
const MAX_INBOX: usize = 1 << 13;

/// Returns true for the datagrams that the scenario drops.
type Predicate = Box<dyn FnMut(Datagram<'_>) -> bool + Send>;

pub(super) struct Fabric {
    pub(super) links: Links,
    pub(super) predicate: Option<Predicate>,
    pub(super) trace: Trace,
    pub(super) breaks: Breaks,
    random: StdRng,
    inboxes: BTreeMap<SocketAddr, Inbox>,
    /// Keyed by (due time, sequence number, number of the copy).
    in_flight: BTreeMap<(Duration, u64, u8), InFlight>,
    sent_on_link: BTreeMap<(SocketAddr, SocketAddr), u64>,
    sockets_bound: u64,
}

/// Identifies a socket. The number distinguishes it from earlier sockets at the same address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SocketId {
    pub(super) address: SocketAddr,
    number: u64,
}

/// A datagram to be sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outgoing<'a> {
    pub(super) id: SocketId,
    pub(super) to: SocketAddr,
    pub(super) ecn: Option<EcnCodepoint>,
    pub(super) contents: &'a [u8],
}

/// A datagram that arrived.
#[derive(Debug)]
pub(super) struct Arrived {
    due: Duration,
    pub(super) from: SocketAddr,
    pub(super) ecn: Option<EcnCodepoint>,
    pub(super) contents: Vec<u8>,
}

/// The delays of a datagram and of its duplicate, if it has one.
type TravelTimes = [Option<Duration>; 2];

struct InFlight {
    to: SocketId,
    datagram: Arrived,
}

struct Inbox {
    id: SocketId,
    arrived: VecDeque<Arrived>,
    reader: Option<Waker>,
    /// While set, incoming datagrams are held back and outgoing ones are lost.
    is_suspended: bool,
}

impl Fabric {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            links: Links::default(),
            predicate: None,
            trace: Trace::new(),
            breaks: Breaks::default(),
            random: StdRng::seed_from_u64(seed),
            inboxes: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sent_on_link: BTreeMap::new(),
            sockets_bound: 0,
        }
    }

    /// Binds an address. Returns `None` if it is in use.
    pub(super) fn bind(&mut self, address: SocketAddr) -> Option<SocketId> {
        if self.inboxes.contains_key(&address) {
            return None;
        }
        let id = SocketId {
            address,
            number: self.sockets_bound,
        };
        self.sockets_bound += 1;
        let inbox = Inbox {
            id,
            arrived: VecDeque::new(),
            reader: None,
            is_suspended: false,
        };
        self.inboxes.insert(address, inbox);
        Some(id)
    }

    /// Removes the socket at an address.
    pub(super) fn unplug(&mut self, address: SocketAddr) {
        self.inboxes.remove(&address);
    }

    /// Suspends or resumes the socket at an address. Returns the reader to wake.
    pub(super) fn set_suspended(
        &mut self,
        address: SocketAddr,
        is_suspended: bool,
    ) -> Option<Waker> {
        let inbox = self.inboxes.get_mut(&address)?;
        inbox.is_suspended = is_suspended;
        if is_suspended {
            None
        } else {
            inbox.reader.take()
        }
    }

    /// Removes this socket, unless another has taken its address.
    pub(super) fn remove(&mut self, id: SocketId) {
        if self.inbox(id).is_some() {
            self.inboxes.remove(&id.address);
        }
    }

    pub(super) fn send(&mut self, now: Duration, outgoing: Outgoing<'_>) {
        let Outgoing {
            id,
            to,
            ecn,
            contents,
        } = outgoing;
        let sequence = self.trace.sent();
        let (fate, travel) = self.decide_fate(now, sequence, outgoing);
        let record = Record {
            sent_at: now,
            from: id.address,
            to,
            length: contents.len(),
            fate,
        };
        self.trace.push(record);
        self.breaks.record_sent(&record);
        let Some((receiver, times)) = travel else {
            return;
        };
        for (copy, travel_time) in (0..).zip(times.into_iter().flatten()) {
            let due = now.saturating_add(travel_time);
            let datagram = Arrived {
                due,
                from: id.address,
                ecn,
                contents: contents.to_vec(),
            };
            let in_flight = InFlight {
                to: receiver,
                datagram,
            };
            self.in_flight.insert((due, sequence, copy), in_flight);
        }
    }

    /// Decides a datagram's fate. If it is delivered, also returns its receiver and its delays.
    fn decide_fate(
        &mut self,
        now: Duration,
        sequence: u64,
        outgoing: Outgoing<'_>,
    ) -> (Fate, Option<(SocketId, TravelTimes)>) {
        let (from, to) = (outgoing.id.address, outgoing.to);
        let counter = self.sent_on_link.entry((from, to)).or_default();
        let sequence_on_link = *counter;
        *counter += 1;
        // Always draw, so that an injected fault does not change the fates of other datagrams.
        let conditions = self.links.conditions(from, to);
        let travel = conditions.travel(&mut self.random);
        let sender = self.inbox(outgoing.id).map(|inbox| inbox.is_suspended);
        let Some(receiver) = self.inboxes.get(&to).map(|inbox| inbox.id) else {
            return (Fate::Unplugged, None);
        };
        match sender {
            None => return (Fate::Unplugged, None),
            Some(true) => return (Fate::Suspended, None),
            Some(false) => {}
        }
        if self.links.is_blocked(from, to) {
            return (Fate::Blocked, None);
        }
        let (fate, times) = match travel {
            Travel::Lost => return (Fate::Lost, None),
            Travel::Once(time) => (Fate::Carried, [Some(time), None]),
            Travel::Twice(time, copy) => (Fate::Copied, [Some(time), Some(copy)]),
        };
        let datagram = Datagram {
            sequence,
            sequence_on_link,
            sent_at: now,
            from,
            to,
            contents: outgoing.contents,
        };
        if self.predicate.as_mut().is_some_and(|drops| drops(datagram)) {
            return (Fate::Dropped, None);
        }
        if self.in_flight.len() >= MAX_IN_FLIGHT {
            return (Fate::Overflowed, None);
        }
        (fate, Some((receiver, times)))
    }

    /// Moves due datagrams into their inboxes. Returns the readers to wake, in order, and the next due time.
    pub(super) fn arrivals(&mut self, now: Duration) -> (Vec<Waker>, Option<Duration>) {
        let mut wakers = Vec::new();
        while let Some(entry) = self.in_flight.first_entry() {
            let (due, _sequence, _copy) = *entry.key();
            if due > now {
                return (wakers, Some(due));
            }
            let InFlight { to, datagram } = entry.remove();
            let Some(inbox) = self.inbox(to) else {
                continue;
            };
            if inbox.arrived.len() < MAX_INBOX {
                inbox.arrived.push_back(datagram);
            }
            if !inbox.is_suspended {
                wakers.extend(inbox.reader.take());
            }
        }
        (wakers, None)
    }

    /// Takes a socket's next datagram, or registers `reader` to be woken when one arrives.
    pub(super) fn receive(
        &mut self,
        now: Duration,
        id: SocketId,
        reader: &Waker,
    ) -> Option<Arrived> {
        let inbox = self.inbox(id)?;
        let arrived = if inbox.is_suspended {
            None
        } else {
            inbox.arrived.pop_front()
        };
        match &arrived {
            Some(datagram) => self.breaks.record_read(id.address, datagram.due, now),
            None => inbox.reader = Some(reader.clone()),
        }
        arrived
    }

    fn inbox(&mut self, id: SocketId) -> Option<&mut Inbox> {
        let inbox = self.inboxes.get_mut(&id.address)?;
        (inbox.id == id).then_some(inbox)
    }
}

impl fmt::Debug for Fabric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fabric")
            .field("links", &self.links)
            .field("sockets", &self.inboxes.len())
            .field("in_flight", &self.in_flight.len())
            .field("sent", &self.trace.sent())
            .finish_non_exhaustive()
    }
}
