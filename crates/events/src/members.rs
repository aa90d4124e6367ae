//! Tracks the members that checkpoints list, from which a report can tell whose files it lacks.

use std::{collections::BTreeMap, mem};

/// How often all members are listed again, so that a report does not need the files of earlier months.
const LIST_INTERVAL_MS: u64 = 3_600_000;

/// The names of other members, by boot.
pub(crate) type Names = BTreeMap<u64, String>;

/// The members as the node sees them.
#[derive(Debug, Default)]
pub(crate) struct Members {
    current: Names,
    /// Those since the last [`take_seen`](Self::take_seen). A short-lived member may be only here.
    seen: Names,
}

impl Members {
    pub(crate) fn replace(&mut self, current: Names) {
        self.seen.extend(current.clone());
        self.current = current;
    }

    /// Every node that was a member at some time since the last call.
    pub(crate) fn take_seen(&mut self) -> Names {
        mem::replace(&mut self.seen, self.current.clone())
    }
}

/// The members that checkpoints have listed as present, and not yet as having left.
#[derive(Debug)]
pub(crate) struct ListedMembers {
    names: Names,
    updated_at: u64,
}

/// What the next checkpoints must list. A member that came and went is in both.
pub(crate) struct MemberChanges {
    pub(crate) present: Names,
    pub(crate) left: Names,
}

impl ListedMembers {
    pub(crate) const fn new(unix_ms: u64) -> Self {
        Self {
            names: Names::new(),
            updated_at: unix_ms,
        }
    }

    pub(crate) fn update(&mut self, unix_ms: u64, members: &mut Members) -> MemberChanges {
        let mut present = members.take_seen();
        let mut left = present.clone();
        left.retain(|boot, _| !members.current.contains_key(boot));
        let lists_all = unix_ms / LIST_INTERVAL_MS != self.updated_at / LIST_INTERVAL_MS;
        present.retain(|boot, _| lists_all || !self.names.contains_key(boot));
        self.names.clone_from(&members.current);
        self.updated_at = unix_ms;
        MemberChanges { present, left }
    }
}
