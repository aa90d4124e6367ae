//! A model cluster whose nodes hand off slots over streams that may break, with views that differ.
//!
//! A stream is two ordered queues, and loses both when it breaks. Gossip about one member arrives in order, and
//! gossip about different members in any order. A slot's counters are a set of check numbers, so merging is a union.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use tollgate_limit::{Nanos, NodeId, SlotId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use crate::{
    handoff::{Handoff, HandoffAction, HandoffView, SlotState},
    placement::Placement,
    testing::nth_node,
};

pub(super) type Member = (BootId, Phase);
type Counts = BTreeMap<SlotId, BTreeSet<u64>>;

/// Slots in which checks are counted.
const COUNTED: u16 = 512;

/// The distance between two of those slots.
const STRIDE: u16 = 128;

#[derive(Debug)]
enum Order {
    Take(SlotSet),
    Acked(SlotSet),
    Offer(SlotSet),
}

#[derive(Debug)]
enum Delivery {
    ReplicaComplete(SlotSet),
    Final(SlotSet, Counts),
}

#[derive(Debug, Default)]
struct Stream {
    is_up: bool,
    orders: VecDeque<Order>,
    deliveries: VecDeque<Delivery>,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) machine: Handoff,
    boot: BootId,
    pub(super) phase: Phase,
    /// Its view of the other members.
    pub(super) seen: BTreeMap<NodeId, Member>,
    /// The slots that are open in its store.
    pub(super) open: SlotSet,
    pub(super) counts: Counts,
    /// The slots that it last published as held.
    pub(super) held: SlotSet,
    pub(super) forgot: usize,
}

#[derive(Debug, Default)]
pub(super) struct World {
    pub(super) now: Nanos,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    /// By follower and source.
    streams: BTreeMap<(NodeId, NodeId), Stream>,
    /// Undelivered gossip, by recipient and subject.
    news: BTreeMap<(NodeId, NodeId), VecDeque<Option<Member>>>,
    placements: BTreeMap<Vec<NodeId>, Arc<Placement>>,
    boots: u64,
    checks: u64,
    /// The checks that must not be lost.
    pub(super) counted: Counts,
    /// The largest number of slots that two nodes held at once.
    pub(super) held_twice: usize,
}

impl World {
    /// One active node.
    pub(super) fn new() -> Self {
        let mut world = Self::default();
        world.join(&nth_node(0));
        world.set_phase(&nth_node(0), Phase::Active);
        world
    }

    /// Starts a node with a copy of another node's view.
    pub(super) fn join(&mut self, node: &NodeId) {
        self.boots += 1;
        let member = (BootId(self.boots), Phase::Joining);
        let mut seen = BTreeMap::new();
        if let Some((seed, known)) = self.nodes.iter().find(|(other, _)| *other != node) {
            seen = known.seen.clone();
            seen.insert(seed.clone(), (known.boot, known.phase));
            seen.remove(node);
            let as_seed = self.news.iter().filter(|((to, _), _)| to == seed);
            let as_seed = as_seed.map(|((_, of), news)| (of.clone(), news.clone()));
            let as_seed: Vec<_> = as_seed.filter(|(of, _)| of != node).collect();
            for (of, news) in as_seed {
                self.news.insert((node.clone(), of), news);
            }
        }
        let others: Vec<_> = self.nodes.keys().cloned().collect();
        let started = Node {
            machine: Handoff::new(),
            boot: member.0,
            phase: member.1,
            seen,
            open: SlotSet::new(),
            counts: Counts::new(),
            held: SlotSet::new(),
            forgot: 0,
        };
        self.nodes.insert(node.clone(), started);
        self.announce(node, Some(member));
        for other in others {
            for between in [(node.clone(), other.clone()), (other, node.clone())] {
                self.streams.insert(between, Stream::default());
            }
        }
        self.update_view(node);
    }

    pub(super) fn set_phase(&mut self, node: &NodeId, phase: Phase) {
        let Some(known) = self.nodes.get_mut(node) else {
            return;
        };
        known.phase = phase;
        let member = (known.boot, phase);
        self.announce(node, Some(member));
        self.update_view(node);
    }

    /// Crashes a node. The checks that it knew may be lost.
    pub(super) fn crash(&mut self, node: &NodeId) {
        let Some(gone) = self.nodes.remove(node) else {
            return;
        };
        for (slot, numbers) in &gone.counts {
            if let Some(counted) = self.counted.get_mut(slot) {
                counted.retain(|number| !numbers.contains(number));
            }
        }
        self.end(node);
    }

    /// Stops a node that has handed off all its slots.
    pub(super) fn depart(&mut self, node: &NodeId) {
        self.nodes.remove(node);
        self.end(node);
    }

    fn end(&mut self, node: &NodeId) {
        let of_it = |(one, other): &(NodeId, NodeId)| one == node || other == node;
        let streams: Vec<_> = self.streams.keys().filter(|s| of_it(s)).cloned().collect();
        for stream in streams {
            self.cut(&stream);
            self.streams.remove(&stream);
        }
        self.news.retain(|(to, _), _| to != node);
        self.announce(node, None);
    }

    /// Falsely declares a node down, which makes it join again.
    pub(super) fn declare_down(&mut self, node: &NodeId) {
        self.announce(node, None);
        self.set_phase(node, Phase::Joining);
    }

    fn announce(&mut self, of: &NodeId, member: Option<Member>) {
        for to in self.nodes.keys().filter(|to| *to != of) {
            let news = self.news.entry((to.clone(), of.clone())).or_default();
            news.push_back(member);
        }
    }

    pub(super) fn gossip(&mut self, which: usize) -> bool {
        let waiting = self.news.iter().filter(|(_, news)| !news.is_empty());
        let waiting: Vec<_> = waiting.map(|(between, _)| between.clone()).collect();
        let Some((to, of)) = pick(&waiting, which) else {
            return false;
        };
        let news = self.news.get_mut(&(to.clone(), of.clone()));
        let news = news.and_then(VecDeque::pop_front).flatten();
        let node = self.nodes.get_mut(&to).unwrap();
        match news {
            Some(member) => node.seen.insert(of, member),
            None => node.seen.remove(&of),
        };
        self.update_view(&to);
        true
    }

    pub(super) fn connect(&mut self, which: usize) -> bool {
        let down = self.streams.iter().filter(|(_, stream)| !stream.is_up);
        let down: Vec<_> = down.map(|(between, _)| between.clone()).collect();
        let Some((follower, source)) = pick(&down, which) else {
            return false;
        };
        let key = (follower.clone(), source.clone());
        self.streams.get_mut(&key).unwrap().is_up = true;
        let (from, to) = (self.nodes[&follower].boot, self.nodes[&source].boot);
        let now = self.now;
        self.machine(&source)
            .handle_follower_connected(now, &follower, from);
        self.execute(&source);
        self.machine(&follower)
            .handle_source_connected(now, &source, to);
        self.execute(&follower);
        true
    }

    pub(super) fn disconnect(&mut self, which: usize) {
        let up = self.streams.iter().filter(|(_, stream)| stream.is_up);
        let up: Vec<_> = up.map(|(between, _)| between.clone()).collect();
        if let Some(stream) = pick(&up, which) {
            self.cut(&stream);
        }
    }

    /// Removes the streams between two nodes for good. Gossip still reaches both.
    pub(super) fn separate(&mut self, one: &NodeId, other: &NodeId) {
        for stream in [(one.clone(), other.clone()), (other.clone(), one.clone())] {
            self.cut(&stream);
            self.streams.remove(&stream);
        }
    }

    fn cut(&mut self, stream: &(NodeId, NodeId)) {
        let was = self.streams.insert(stream.clone(), Stream::default());
        let (follower, source) = stream;
        if was.is_some_and(|was| was.is_up) && self.nodes.contains_key(follower) {
            let now = self.now;
            self.machine(follower)
                .handle_source_disconnected(now, source);
            self.execute(follower);
        }
    }

    /// Delivers the next message of a stream.
    pub(super) fn deliver(&mut self, which: usize) -> bool {
        let mut waiting = Vec::new();
        for (between, stream) in &self.streams {
            if !stream.orders.is_empty() {
                waiting.push((between.clone(), false));
            }
            if !stream.deliveries.is_empty() {
                waiting.push((between.clone(), true));
            }
        }
        let Some((between, is_delivery)) = pick(&waiting, which) else {
            return false;
        };
        let stream = self.streams.get_mut(&between).unwrap();
        let (follower, source) = between;
        let now = self.now;
        if is_delivery {
            let delivery = stream.deliveries.pop_front().unwrap();
            let node = self.nodes.get_mut(&follower).unwrap();
            match delivery {
                Delivery::ReplicaComplete(slots) => {
                    node.machine.handle_copied(now, &source, &slots);
                }
                Delivery::Final(slots, counts) => {
                    for (slot, numbers) in counts {
                        node.counts.entry(slot).or_default().extend(numbers);
                    }
                    node.machine.handle_final(now, &source, &slots);
                }
            }
            self.execute(&follower);
        } else {
            let order = stream.orders.pop_front().unwrap();
            let machine = self.machine(&source);
            match order {
                Order::Take(slots) => machine.handle_take(now, &follower, &slots),
                Order::Acked(slots) => machine.handle_acked(now, &follower, &slots),
                Order::Offer(slots) => machine.handle_offer(now, &follower, &slots),
            }
            self.execute(&source);
        }
        true
    }

    pub(super) fn wait(&mut self, millis: u64) {
        self.now = self.now.saturating_add(Nanos::from_millis(millis));
        let nodes: Vec<_> = self.nodes.keys().cloned().collect();
        for node in nodes {
            if self.nodes[&node].machine.poll_timeout() <= Some(self.now) {
                let now = self.now;
                self.machine(&node).handle_timeout(now);
                self.execute(&node);
            }
        }
    }

    /// A node that holds the slot counts a check.
    pub(super) fn check(&mut self, which: usize) {
        let slot = SlotId::new(u16::try_from(which % usize::from(COUNTED)).unwrap() * STRIDE);
        let holders = self.nodes.values_mut();
        let holder = holders.filter(|node| node.machine.states().holds(slot));
        if let Some(node) = holder.last() {
            self.checks += 1;
            node.counts.entry(slot).or_default().insert(self.checks);
            self.counted.entry(slot).or_default().insert(self.checks);
        }
    }

    /// Makes all slots that a node awaits overdue, and returns them.
    pub(super) fn overdue(&mut self, name: &NodeId) -> SlotSet {
        let overdue = self.machine(name).handle_overdue(&SlotSet::all());
        self.execute(name);
        overdue
    }

    fn machine(&mut self, node: &NodeId) -> &mut Handoff {
        &mut self.nodes.get_mut(node).unwrap().machine
    }

    /// Passes a node's view to its state machine.
    fn update_view(&mut self, node: &NodeId) {
        let known = &self.nodes[node];
        let active = known.seen.iter().filter(|(_, m)| m.1 == Phase::Active);
        let mut active: Vec<_> = active.map(|(node, _)| node.clone()).collect();
        let mut with_it = active.clone();
        with_it.push(node.clone());
        let prospective = (known.phase == Phase::Joining).then_some(with_it.clone());
        if known.phase == Phase::Active {
            active = with_it;
        }
        let members = known.seen.iter().map(|(node, m)| (node.clone(), m.0, m.1));
        let (phase, members) = (known.phase, members.collect());
        let placement = self.placement(active);
        let view = HandoffView {
            own: placement.index_of(node),
            placement,
            phase,
            prospective: prospective.map(|members| self.placement(members)),
            members,
        };
        let now = self.now;
        self.machine(node).handle_view(now, &view);
        self.execute(node);
    }

    pub(super) fn placement(&mut self, mut members: Vec<NodeId>) -> Arc<Placement> {
        members.sort();
        let placed: Vec<_> = members.iter().map(|node| (node.clone(), 1)).collect();
        let made = self.placements.entry(members);
        Arc::clone(made.or_insert_with(|| Arc::new(Placement::new(&placed))))
    }

    fn execute(&mut self, name: &NodeId) {
        let mut has_acted = false;
        while let Some(action) = self.machine(name).poll_action() {
            has_acted |= !matches!(action, HandoffAction::Take(..) | HandoffAction::Offer(..));
            let node = self.nodes.get_mut(name).unwrap();
            match action {
                HandoffAction::Open(slots) => node.open.extend(&slots),
                HandoffAction::Close(slots) => node.open.subtract(&slots),
                HandoffAction::Forget(slots) => {
                    node.forgot += slots.len();
                    node.counts.retain(|slot, _| !slots.contains(*slot));
                }
                HandoffAction::Subscribe(source, slots) => {
                    let key = (name.clone(), source);
                    let stream = self.streams.get_mut(&key).filter(|stream| stream.is_up);
                    if let Some(stream) = stream.filter(|_| !slots.is_empty()) {
                        stream
                            .deliveries
                            .push_back(Delivery::ReplicaComplete(slots));
                    }
                }
                HandoffAction::Take(to, slots) => self.order(name, to, Order::Take(slots)),
                HandoffAction::Acked(to, slots) => self.order(name, to, Order::Acked(slots)),
                HandoffAction::Offer(to, slots) => self.order(name, to, Order::Offer(slots)),
                HandoffAction::Give(follower, slots) => {
                    node.open.subtract(&slots);
                    let counts = node.counts.iter();
                    let counts = counts.filter(|(slot, _)| slots.contains(**slot));
                    let counts = counts.map(|(slot, numbers)| (*slot, numbers.clone()));
                    let counts = counts.collect();
                    let final_delta = Delivery::Final(slots, counts);
                    let stream = self.streams.get_mut(&(follower, name.clone()));
                    if let Some(stream) = stream.filter(|stream| stream.is_up) {
                        stream.deliveries.push_back(final_delta);
                    }
                }
            }
        }
        if has_acted {
            self.observe(name);
        }
    }

    fn order(&mut self, from: &NodeId, to: NodeId, order: Order) {
        let stream = self.streams.get_mut(&(from.clone(), to));
        if let Some(stream) = stream.filter(|stream| stream.is_up) {
            stream.orders.push_back(order);
        }
    }

    /// Checks that a node's published states match its store, and records slots with two holders.
    fn observe(&mut self, name: &NodeId) {
        let node = self.nodes.get_mut(name).unwrap();
        let states = node.machine.states();
        node.held = SlotSet::from_fn(|slot| states.holds(slot));
        let mut decides = SlotSet::from_fn(|slot| states.state(slot) == SlotState::Overdue);
        decides.extend(&node.held);
        assert_eq!(
            node.open, decides,
            "the store and the published states differ"
        );
        let held = node.held.clone();
        for (other, node) in &self.nodes {
            if other != name {
                self.held_twice = self.held_twice.max(held.intersection(&node.held).len());
            }
        }
    }

    /// Connects all streams and delivers everything for six seconds.
    pub(super) fn settle(&mut self) {
        self.run_for(6_000);
    }

    pub(super) fn run_for(&mut self, millis: u64) {
        for _round in 0..millis / 100 {
            while self.gossip(0) || self.connect(0) || self.deliver(0) {}
            self.wait(100);
        }
        while self.gossip(0) || self.connect(0) || self.deliver(0) {}
    }

    /// Only its owner holds each slot, and has counted all its checks.
    pub(super) fn assert_settled(&mut self) {
        let active = self.nodes.iter().filter(|(_, n)| n.phase == Phase::Active);
        let active: Vec<_> = active.map(|(name, _)| name.clone()).collect();
        let placement = self.placement(active.clone());
        for (name, node) in &self.nodes {
            let own = placement.index_of(name);
            let own = SlotSet::from_fn(|slot| own.is_some() && placement.owner(slot) == own);
            let missing = own.without(&node.held).len();
            let extra = node.held.without(&own).len();
            assert_eq!(
                (missing, extra),
                (0, 0),
                "{name} of {active:?}: {:?}",
                node.seen
            );
            assert_eq!(node.machine.moving(), (0, 0), "{name}");
            for (slot, numbers) in self.counted.iter().filter(|(slot, _)| own.contains(**slot)) {
                let known = node.counts.get(slot).cloned().unwrap_or_default();
                let lost: Vec<_> = numbers.difference(&known).collect();
                assert!(lost.is_empty(), "{name} lost {lost:?} of {slot:?}");
            }
        }
    }
}

fn pick<T: Clone>(from: &[T], which: usize) -> Option<T> {
    from.get(which.checked_rem(from.len())?).cloned()
}
