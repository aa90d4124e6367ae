//! Remembers the members that went down without leaving, for the cluster's warnings.
//!
//! An entry ends after an hour, or when its member returns, is forgotten or is replaced. A scheduler gives a
//! replacement a new id and address, so any new member counts as one if it restores the cluster's size.

use std::net::SocketAddr;

use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::peer::MemberStatus;

const REMEMBERED_FOR: Nanos = Nanos::from_millis(3_600_000);

/// The members that are down, oldest first.
#[derive(Clone, Debug, Default)]
pub struct DownMembers {
    /// At most [`MemberStatus::MAX_VOTERS`].
    entries: Vec<Entry>,
    /// The number of active members if none were down.
    full_size: usize,
}

#[derive(Clone, Debug)]
struct Entry {
    id: NodeId,
    address: SocketAddr,
    ends: Nanos,
}

impl DownMembers {
    /// The list that a peer's [`ages`](Self::ages), [`addresses`](Self::addresses) and [`full_size`](Self::full_size)
    /// describe.
    pub fn new(
        now: Nanos,
        ages: impl Iterator<Item = (NodeId, SocketAddr, Nanos)>,
        full_size: usize,
    ) -> Self {
        let entries = ages
            .take(MemberStatus::MAX_VOTERS)
            .map(|(id, address, age)| Entry {
                id,
                address,
                ends: now.saturating_add(REMEMBERED_FOR.saturating_sub(age)),
            });
        Self {
            entries: entries.collect(),
            full_size,
        }
    }

    /// Each member, and how long it has been down.
    pub fn ages(&self, now: Nanos) -> impl Iterator<Item = (&NodeId, Nanos)> {
        let current = self.entries.iter().filter(move |entry| now < entry.ends);
        current.map(move |entry| {
            (
                &entry.id,
                REMEMBERED_FOR.saturating_sub(entry.ends.saturating_sub(now)),
            )
        })
    }

    /// The last peer address of each member.
    pub fn addresses(&self) -> impl Iterator<Item = (&NodeId, SocketAddr)> {
        self.entries.iter().map(|entry| (&entry.id, entry.address))
    }

    #[must_use]
    pub const fn full_size(&self) -> usize {
        self.full_size
    }

    /// Records the members that a cluster with `active_before` active members has just lost.
    pub(crate) fn record(
        &mut self,
        now: Nanos,
        lost: Vec<(NodeId, SocketAddr)>,
        active_before: usize,
    ) {
        if lost.is_empty() {
            return;
        }
        self.entries.retain(|entry| now < entry.ends);
        self.full_size = active_before + self.entries.len();
        let ends = now.saturating_add(REMEMBERED_FOR);
        self.entries.extend(
            lost.into_iter()
                .map(|(id, address)| Entry { id, address, ends }),
        );
        self.keep_newest(MemberStatus::MAX_VOTERS);
    }

    /// Drops the members that have returned or have been replaced.
    pub(crate) fn update(&mut self, now: Nanos, active: &[&NodeId]) {
        self.write_off(|entry| entry.ends <= now);
        self.entries.retain(|entry| !active.contains(&&entry.id));
        self.keep_newest(self.full_size.saturating_sub(active.len()));
    }

    pub(crate) fn forget(&mut self, ids: &[NodeId]) {
        self.write_off(|entry| ids.contains(&entry.id));
    }

    /// Drops members for which no replacement is expected.
    fn write_off(&mut self, is_gone: impl Fn(&Entry) -> bool) {
        let gone = self.entries.extract_if(.., |it| is_gone(it)).count();
        self.full_size = self.full_size.saturating_sub(gone);
    }

    fn keep_newest(&mut self, count: usize) {
        self.entries
            .drain(..self.entries.len().saturating_sub(count));
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Nanos, NodeId};

    use super::DownMembers;

    fn ids(names: &str) -> Vec<NodeId> {
        let id = |it: char| NodeId::new(&it.to_string()).unwrap();
        names.chars().map(id).collect()
    }

    fn minute(number: u64) -> Nanos {
        Nanos::from_millis(number * 60_000)
    }

    /// Of the members a to e, d went down at minute 0 and e at minute 10.
    fn two_down() -> DownMembers {
        let mut down = DownMembers::default();
        let lost = |name| vec![(ids(name).remove(0), ([10, 0, 0, 1], 7601).into())];
        down.record(minute(0), lost("d"), 5);
        down.record(minute(10), lost("e"), 4);
        down
    }

    fn listed(mut down: DownMembers, now: Nanos, active: &str) -> String {
        down.update(now, &ids(active).iter().collect::<Vec<_>>());
        down.ages(now).map(|(id, _)| id.as_str()).collect()
    }

    #[test]
    fn an_entry_ends_with_a_return_a_replacement_or_the_hour() {
        for (now, active, expected) in [
            (59, "abc", "de"),
            (20, "ab", "de"),
            (20, "abcd", "e"),
            (20, "abce", "d"),
            (20, "abcx", "e"),
            (20, "abcxy", ""),
            (60, "abc", "e"),
            (60, "abcx", ""),
            (70, "abc", ""),
        ] {
            assert_eq!(
                listed(two_down(), minute(now), active),
                expected,
                "{active} at {now}"
            );
        }
    }

    #[test]
    fn a_forgotten_member_needs_no_replacement() {
        let mut down = two_down();
        down.forget(&ids("e"));
        assert_eq!(listed(down.clone(), minute(20), "abc"), "d");
        assert_eq!(listed(down, minute(20), "abcx"), "");
    }
}
