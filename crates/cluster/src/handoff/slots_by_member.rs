//! Records which slots a handoff awaits from, requests from or offers to each member.

use std::collections::BTreeMap;

use tollgate_limit::{NodeId, SlotId, SlotSet};

use crate::placement::{MemberIndex, Placement};

/// A set of slots for each member. Empty sets are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotsByMember(BTreeMap<NodeId, SlotSet>);

impl SlotsByMember {
    /// Groups slots by a member of a placement. Leaves out the slots for which `member_of` returns `None`.
    pub(super) fn group(
        placement: &Placement,
        slots: &SlotSet,
        member_of: impl Fn(SlotId) -> Option<MemberIndex>,
    ) -> Self {
        let mut groups = vec![SlotSet::new(); placement.members().len()];
        for slot in slots.iter() {
            if let Some(group) = member_of(slot).and_then(|member| groups.get_mut(member.index())) {
                group.insert(slot);
            }
        }
        let groups = placement.members().iter().zip(groups);
        let groups = groups.filter(|(_, slots)| !slots.is_empty());
        let groups = groups.map(|(member, slots)| (member.node.clone(), slots));
        Self(groups.collect())
    }

    pub(super) fn add(&mut self, member: &NodeId, slots: &SlotSet) {
        if !slots.is_empty() {
            self.0.entry(member.clone()).or_default().extend(slots);
        }
    }

    pub(super) fn add_all(&mut self, other: &Self) {
        for (member, slots) in other.iter() {
            self.add(member, slots);
        }
    }

    pub(super) fn remove_slots_of(&mut self, member: &NodeId, slots: &SlotSet) {
        if let Some(known) = self.0.get_mut(member) {
            known.subtract(slots);
            if known.is_empty() {
                self.0.remove(member);
            }
        }
    }

    pub(super) fn remove_slots(&mut self, slots: &SlotSet) {
        self.0.retain(|_, known| {
            known.subtract(slots);
            !known.is_empty()
        });
    }

    pub(super) fn retain_slots(&mut self, slots: &SlotSet) {
        self.0.retain(|_, known| {
            known.intersect(slots);
            !known.is_empty()
        });
    }

    pub(super) fn remove(&mut self, member: &NodeId) -> SlotSet {
        self.0.remove(member).unwrap_or_default()
    }

    pub(super) fn of(&self, member: &NodeId) -> SlotSet {
        self.0.get(member).cloned().unwrap_or_default()
    }

    pub(super) fn all(&self) -> SlotSet {
        let mut all = SlotSet::new();
        for slots in self.0.values() {
            all.extend(slots);
        }
        all
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&NodeId, &SlotSet)> {
        self.0.iter()
    }
}
