//! Names the reasons for which a response is flagged `degraded`.

macro_rules! causes {
    ($($variant:ident = $name:literal, $reason:literal, $end:literal;)*) => {
        /// Why another node may be deciding a key, or counts of it may be missing.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Cause { $(#[doc = $reason] $variant),* }

        impl Cause {
            /// In the order of the variants, so that `cause as usize` is an index.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name in metric labels and in `status`, which must not change.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// What has happened to the deciding node.
            #[must_use]
            pub const fn reason(self) -> &'static str {
                match self { $(Self::$variant => $reason),* }
            }

            /// Completes "this ends".
            #[must_use]
            pub const fn end(self) -> &'static str {
                match self { $(Self::$variant => $end),* }
            }
        }
    };
}

causes! {
    Minority = "minority",
        "the node cannot reach a majority",
        "when it reaches one, or the missing members are forgotten or leave DNS";
    Restore = "restore",
        "saved counters have yet to return after a restart",
        "when the former members have restored theirs, when you forget them, or after five minutes";
    LostSlots = "lost_slots",
        "an owner and its standby were both lost",
        "when that owner returns with its counters, or after one window of five minutes at most";
    RefusedBySeed = "refused_by_seed",
        "the node is alone, and a running seed refuses it",
        "when it has the secret and settings of that cluster, and an id of its own";
    AddressLost = "address_lost",
        "the host has lost the advertised address",
        "when the address returns, or the node restarts with another";
    Starvation = "starvation",
        "the process stalled for longer than the check deadline twice within 0.5 s",
        "0.5 s after the last stall, so give it more CPU";
    SilentSeed = "silent_seed",
        "the node has met no running cluster, and a seed is unreachable",
        "when that seed responds, when you forget it, or five minutes after the start";
    FormerPeers = "former_peers",
        "the node had peers before its restart, and has no seed that leads to them",
        "when a peer finds it, or 15 s after the start";
    Stall = "stall",
        "the process stalled for so long that standbys may have decided in its place",
        "when all members have confirmed its ownership, normally within a second";
    RollCall = "roll_call",
        "the node has no proof that it is the only owner",
        "when all members have confirmed its ownership, or the unreachable ones are removed";
    OverdueHandoff = "overdue_handoff",
        "the previous owner did not hand off its counters within the check deadline",
        "when those counters arrive";
    IncompleteReplica = "incomplete_replica",
        "a standby decided without a full replica, as it must for windows under 2 s",
        "when the owner responds again or is replaced";
    OwnerRunning = "owner_running",
        "a standby decided for an owner that seems to be running",
        "when the owner responds in time again or is replaced";
    Fallback = "fallback",
        "neither the owner nor the standby could decide",
        "when one of them can";
}
