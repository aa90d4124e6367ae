//! Plans a check: groups its limits by the node that decides them.
//!
//! The entry node first decides the limits that it owns. It then applies the `fallback` setting of each limit that has
//! no owner. If none refuses, it sends the other limits to their owners in parallel.
//!
//! Invariant: every applied limit is in exactly one group, and groups keep the order of the limits.

use smallvec::SmallVec;
use tollgate_limit::Mode;

/// Indices into a check's *applied limits* (the limits that match the request), in ascending order.
pub type Indices = SmallVec<usize, 2>;

/// Where a slot is decided, as the entry node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// On this node.
    Here,
    /// Nowhere: no member is active.
    Nobody,
    /// On the peer with this index. The caller of [`Plan::add`] chooses how to number its peers.
    At(usize),
}

/// The limits that one peer decides, atomically and in one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The peer's index, from [`Place::At`].
    pub owner: usize,
    /// The limits.
    pub limits: Indices,
}

/// Where each limit of one check is decided. No allocation for up to two limits with at most one remote owner.
#[derive(Clone, Debug)]
pub struct Plan {
    mode: Mode,
    local: Indices,
    ownerless: Indices,
    remote: SmallVec<Group, 1>,
}

impl Plan {
    /// A plan without limits, to be filled with [`add`](Self::add).
    #[must_use]
    #[inline]
    pub fn empty(mode: Mode) -> Self {
        Self {
            mode,
            local: Indices::new(),
            ownerless: Indices::new(),
            remote: SmallVec::new(),
        }
    }

    /// Adds the limit with this index. Add each limit once, in ascending order.
    #[inline]
    pub fn add(&mut self, limit: usize, place: Place) {
        match place {
            Place::Nobody => self.ownerless.push(limit),
            Place::Here => self.local.push(limit),
            Place::At(owner) => self.add_remote(owner, limit),
        }
    }

    fn add_remote(&mut self, owner: usize, limit: usize) {
        match self.remote.iter_mut().find(|group| group.owner == owner) {
            Some(group) => group.limits.push(limit),
            None => self.remote.push(Group {
                owner,
                limits: Indices::from([limit]),
            }),
        }
    }

    /// Keeps the remote limits for which `keep(owner, limit)` holds.
    pub fn retain_remote(&mut self, mut keep: impl FnMut(usize, usize) -> bool) {
        self.remote.retain_mut(|group| {
            group.limits.retain(|limit| keep(group.owner, *limit));
            !group.limits.is_empty()
        });
    }

    /// Whether the check consumes or peeks.
    #[must_use]
    pub const fn mode(&self) -> Mode {
        self.mode
    }

    /// The limits that this node decides, first and atomically.
    #[must_use]
    pub fn local(&self) -> &[usize] {
        &self.local
    }

    /// The limits without an owner, because no member is active. They fall back after the local ones.
    #[must_use]
    pub fn ownerless(&self) -> &[usize] {
        &self.ownerless
    }

    /// The groups to forward in parallel once the local limits have admitted the check.
    #[must_use]
    pub fn remote(&self) -> &[Group] {
        &self.remote
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;
    use std::sync::Arc;

    use tollgate_limit::{
        AlgorithmSpec, Amount, Cost, CounterRequest, HashKey, Limit, LimitCheck, LimitSpec, Mode,
        Nanos, SlotId,
    };

    use super::{Group, Place, Plan};
    use crate::placement::{MemberIndex, Placement};
    use crate::testing::{equal_members, key_in, nth_node};

    /// A limit of 10 per minute.
    fn limit(name: &str) -> Arc<Limit> {
        let algorithm = AlgorithmSpec::SlidingWindow {
            window: Nanos::from_millis(60_000),
            slices: 10,
        };
        let spec = LimitSpec::new(name, Amount::Fixed(10), algorithm);
        Arc::new(Limit::new("api", spec, &HashKey::new([0; 16])).unwrap())
    }

    /// Limits with keys in these slots, of a cost of one each.
    pub(crate) fn applied_in(slots: &[u16]) -> Vec<LimitCheck> {
        let selected = slots.iter().enumerate().map(|(number, slot)| {
            let limit = limit(&format!("l{number}"));
            let selection = CounterRequest {
                key: key_in(*slot, 0),
                rule: *limit.representative_rule().unwrap(),
                cost: Cost::ONE,
            };
            LimitCheck::new(&limit, selection, &nth_node(0))
        });
        selected.collect()
    }

    pub(crate) fn placement(nodes: usize) -> Placement {
        Placement::new(&equal_members(nodes))
    }

    /// Limits in five different slots, which nodes 2, 0, 1, 2 and 0 own.
    pub(crate) fn five_limits_of_three_owners(placement: &Placement) -> Vec<LimitCheck> {
        let first_slot_of = |(owner, from): (usize, u16)| {
            let owner = placement.index_of(&nth_node(owner));
            let is_owned = |slot: &u16| placement.owner(SlotId::new(*slot)) == owner;
            (from..).find(is_owned).unwrap()
        };
        applied_in(&[(2, 0), (0, 0), (1, 0), (2, 500), (0, 500)].map(first_slot_of))
    }

    pub(crate) fn plan_at(selected: &[LimitCheck], placement: &Placement, own: usize) -> Plan {
        plan_of(selected, Mode::Consume, placement, own)
    }

    /// Plans from the placement alone; a peer's index is its member index.
    pub(crate) fn plan_of(
        selected: &[LimitCheck],
        mode: Mode,
        placement: &Placement,
        own: usize,
    ) -> Plan {
        let own = placement.index_of(&nth_node(own));
        let place_of = |slot| match placement.owner(slot) {
            None => Place::Nobody,
            owner if owner == own => Place::Here,
            Some(owner) => Place::At(owner.index()),
        };
        let mut plan = Plan::empty(mode);
        for (limit, check) in selected.iter().enumerate() {
            plan.add(limit, place_of(check.key.slot()));
        }
        plan
    }

    #[test]
    fn limits_are_grouped_by_owner_in_their_order() {
        let placement = placement(3);
        let selected = five_limits_of_three_owners(&placement);
        let plan = plan_at(&selected, &placement, 0);
        assert_eq!(plan.local(), [1, 4]);
        assert!(plan.ownerless().is_empty());
        let owner = |group: &Group| placement.members()[group.owner].node.clone();
        let groups = plan.remote().iter();
        let remote: Vec<_> = groups.map(|it| (owner(it), it.limits.to_vec())).collect();
        assert_eq!(remote, [(nth_node(2), vec![0, 3]), (nth_node(1), vec![2])]);
    }

    #[test]
    fn without_an_active_member_every_limit_is_ownerless() {
        let placement = placement(0);
        let plan = plan_at(&applied_in(&[1, 2]), &placement, 0);
        assert_eq!(plan.ownerless(), [0, 1]);
        assert!(plan.local().is_empty() && plan.remote().is_empty());
    }

    #[test]
    fn a_joining_node_forwards_every_limit() {
        let placement = placement(2);
        let plan = plan_at(&applied_in(&[1, 2, 3, 4]), &placement, 9);
        assert!(plan.local().is_empty() && plan.ownerless().is_empty());
        let asked: usize = plan.remote().iter().map(|group| group.limits.len()).sum();
        assert_eq!(asked, 4);
    }

    #[test]
    fn one_limit_needs_no_allocation() {
        let placement = placement(2);
        for own in [0, 1] {
            let plan = plan_at(&applied_in(&[7]), &placement, own);
            assert!(!plan.local.spilled() && !plan.remote.spilled());
            assert!(plan.remote.iter().all(|group| !group.limits.spilled()));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Every limit is in its owner's group and no other, in order.
        #[test]
        fn every_limit_is_in_exactly_one_group(
            slots in prop::collection::vec(any::<u16>(), 0..64),
            nodes in 0_usize..5,
            own in 0_usize..6,
        ) {
            let placement = placement(nodes);
            let selected = applied_in(&slots);
            let plan = plan_at(&selected, &placement, own);
            let own = placement.index_of(&nth_node(own));
            let owner = |limit: &usize| placement.owner(selected[*limit].key.slot());
            prop_assert!(plan.local().iter().all(|limit| owner(limit) == own && own.is_some()));
            prop_assert!(plan.ownerless().iter().all(|limit| owner(limit).is_none()));
            let mut all = [plan.local(), plan.ownerless()].concat();
            for group in plan.remote() {
                prop_assert!(Some(group.owner) != own.map(MemberIndex::index));
                prop_assert!(group.limits.iter().all(|limit| owner(limit).map(MemberIndex::index) == Some(group.owner)));
                prop_assert!(group.limits.is_sorted());
                all.extend_from_slice(&group.limits);
            }
            all.sort_unstable();
            prop_assert_eq!(all, (0..slots.len()).collect::<Vec<_>>());
        }
    }
}
