//! Chooses what the receiver of a forwarded check does: decide it, wait for a handoff, relay it or reject it.
//!
//! The holder of the check's slots decides. A node that awaits their handoff waits. Any other node acts by whether it
//! was addressed as owner or as standby:
//!
//! | Addressed as | Can relay | Cannot relay, or the relay fails |
//! | --- | --- | --- |
//! | owner | relays to the slots' holder | responds `NotOwner` |
//! | standby | relays, because its replica lags | decides from its replica |
//!
//! A node that has handed the slots off (`SlotState::HandedOff`) relays to their recipient. A node that has waited
//! too long for the handoff (`SlotState::Overdue`) decides as the owner, with the counts of its replica.
//!
//! No node relays a relayed check, so the longest path is entry node, standby, owner.

use tollgate_limit::{Nanos, NodeId};

use crate::{
    check::retry::LEAST_TIME_TO_ASK,
    handoff::SlotState,
    sabotage::{self, Sabotage},
};

/// The role in which a node is addressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AskedAs {
    /// As the owner, by an entry node.
    Owner,
    /// As the standby, by an entry node that got no response from the owner.
    Standby,
    /// As the owner, by a node that relays another node's check.
    Relayed,
}

/// The slots' owner in this node's placement, and this node's connection to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnerStatus {
    /// The owner.
    pub owner: NodeId,
    /// Whether the connection is up and the circuit breaker closed.
    pub is_usable: bool,
    /// Whether this node has a complete replica of the check's slots from the owner's current process.
    pub has_copy: bool,
}

/// What to do with a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Disposition {
    /// Decide as the owner. The store still declines if this node has just begun to hand one of the slots off.
    Decide {
        /// Whether counts may be missing because the handoff is overdue.
        degraded: bool,
    },
    /// Hold the check back until the slots arrive or the deadline nears, then choose again.
    Hold,
    /// Relay to this node and wait until this instant. Without a response, do [`Disposition::after_relay`].
    Relay(NodeId, Nanos),
    /// Decide as the standby from the replica, and backfill the charge to the owner later.
    DecideOnCopy {
        /// Whether the replica may be incomplete.
        degraded: bool,
    },
    /// Count nothing and respond `NotOwner`.
    NotOwner,
}

impl Disposition {
    /// Chooses the action for a check that is due by `until`. `slots` says whether this node holds
    /// all its slots: see [`SlotState::of_all`]. `owner` is their owner, if that is one other node.
    #[must_use]
    pub fn choose(
        asked_as: AskedAs,
        slots: &SlotState,
        (now, until): (Nanos, Nanos),
        owner: Option<&OwnerStatus>,
    ) -> Self {
        match (asked_as, slots) {
            (_, SlotState::Held) => Self::Decide { degraded: false },
            (_, SlotState::Overdue) => Self::Decide { degraded: true },
            (_, SlotState::Awaiting) => Self::Hold,
            (AskedAs::Owner, SlotState::HandedOff(to)) => {
                Self::Relay(to.clone(), owner_relay_deadline(now, until))
            }
            (AskedAs::Standby, SlotState::HandedOff(to)) => {
                Self::Relay(to.clone(), standby_relay_deadline(now, until))
            }
            // The sender's placement may be newer, but until the handoff the slots are decided by
            // the owner in this node's placement.
            (AskedAs::Owner, SlotState::NotHeld) => match owner {
                Some(status) if status.is_usable => {
                    Self::Relay(status.owner.clone(), owner_relay_deadline(now, until))
                }
                Some(_) | None => Self::NotOwner,
            },
            (AskedAs::Relayed, SlotState::NotHeld | SlotState::HandedOff(_)) => Self::NotOwner,
            (AskedAs::Standby, SlotState::NotHeld) => match owner {
                Some(status) if may_relay(status, now, until) => {
                    Self::Relay(status.owner.clone(), standby_relay_deadline(now, until))
                }
                Some(_) | None => Self::after_relay(AskedAs::Standby, owner),
            },
        }
    }

    /// The action if a relay is impossible or got no response.
    #[must_use]
    pub fn after_relay(asked_as: AskedAs, owner: Option<&OwnerStatus>) -> Self {
        match asked_as {
            AskedAs::Standby => Self::DecideOnCopy {
                degraded: owner.is_none_or(|owner| !owner.has_copy),
            },
            AskedAs::Owner | AskedAs::Relayed => Self::NotOwner,
        }
    }
}

impl SlotState {
    /// The combined state of a check's slots, which are decided atomically: the first of `NotHeld`, `Awaiting`,
    /// `Overdue` and `Held` that any slot has. It is `HandedOff` if all went to the same node, and `NotHeld` if only
    /// some did.
    #[must_use]
    pub fn of_all(states: impl IntoIterator<Item = Self>) -> Self {
        let mut states = states.into_iter();
        let Some(first) = states.next() else {
            return Self::NotHeld;
        };
        states.fold(first, |all, one| match (all, one) {
            (Self::Held, Self::Held) => Self::Held,
            (Self::HandedOff(to), Self::HandedOff(other)) if to == other => Self::HandedOff(to),
            (Self::HandedOff(_) | Self::NotHeld, _) | (_, Self::HandedOff(_) | Self::NotHeld) => {
                Self::NotHeld
            }
            (Self::Awaiting, _) | (_, Self::Awaiting) => Self::Awaiting,
            (Self::Overdue, _) | (_, Self::Overdue) => Self::Overdue,
        })
    }
}

/// Whether a standby should try the owner first: the owner is reachable, and half the time left is enough to ask.
fn may_relay(owner: &OwnerStatus, now: Nanos, until: Nanos) -> bool {
    let has_time = standby_relay_deadline(now, until).saturating_sub(now) >= LEAST_TIME_TO_ASK;
    owner.is_usable && has_time && !sabotage::is(Sabotage::StandbyNeverRelays)
}

/// Keeps the last quarter of the time for reporting a failed relay, so that the entry node does not time out.
fn owner_relay_deadline(now: Nanos, until: Nanos) -> Nanos {
    let left = until.saturating_sub(now).as_nanos();
    now.saturating_add(Nanos::new(left.saturating_sub(left / 4)))
}

/// Reserves half of the time for deciding from the replica.
fn standby_relay_deadline(now: Nanos, until: Nanos) -> Nanos {
    let left = until.saturating_sub(now).as_nanos();
    now.saturating_add(Nanos::new(left / 2))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollgate_limit::Nanos;

    use super::{
        AskedAs,
        Disposition::{self, Decide, DecideOnCopy, Hold, NotOwner, Relay},
        OwnerStatus,
    };
    use crate::handoff::SlotState;
    use crate::testing::{at, node};

    const ALL: [AskedAs; 3] = [AskedAs::Owner, AskedAs::Standby, AskedAs::Relayed];

    fn reachable() -> OwnerStatus {
        OwnerStatus {
            owner: node("owner"),
            is_usable: true,
            has_copy: true,
        }
    }

    fn choose(asked_as: AskedAs, hold: &SlotState, route: Option<&OwnerStatus>) -> Disposition {
        Disposition::choose(asked_as, hold, (at(100), at(120)), route)
    }

    #[test]
    fn the_holder_decides_in_any_role() {
        for asked_as in ALL {
            for route in [None, Some(&reachable())] {
                let choose = |hold| choose(asked_as, &hold, route);
                assert_eq!(choose(SlotState::Held), Decide { degraded: false });
                assert_eq!(choose(SlotState::Overdue), Decide { degraded: true });
                assert_eq!(choose(SlotState::Awaiting), Hold);
            }
        }
    }

    /// The caller may have a newer placement than this node.
    #[test]
    fn a_non_holder_relays_to_the_owner_in_its_placement() {
        let reachable = reachable();
        let to_owner = Relay(reachable.owner.clone(), at(115));
        let lost = OwnerStatus {
            is_usable: false,
            ..reachable.clone()
        };
        let choose = |route| choose(AskedAs::Owner, &SlotState::NotHeld, route);
        assert_eq!(choose(Some(&reachable)), to_owner);
        assert_eq!(choose(Some(&lost)), NotOwner);
        assert_eq!(choose(None), NotOwner);
    }

    #[test]
    fn a_non_holder_that_cannot_relay_responds_not_owner() {
        let reachable = reachable();
        assert_eq!(
            choose(AskedAs::Relayed, &SlotState::NotHeld, Some(&reachable)),
            NotOwner
        );
        for asked_as in [AskedAs::Owner, AskedAs::Relayed] {
            assert_eq!(
                Disposition::after_relay(asked_as, Some(&reachable)),
                NotOwner
            );
        }
    }

    #[test]
    fn a_check_for_a_handed_off_slot_is_relayed_once() {
        let given = SlotState::HandedOff(node("new-owner"));
        let to = |until| Relay(node("new-owner"), at(until));
        assert_eq!(choose(AskedAs::Owner, &given, None), to(115));
        assert_eq!(choose(AskedAs::Standby, &given, None), to(110));
        assert_eq!(choose(AskedAs::Relayed, &given, None), NotOwner);
    }

    #[test]
    fn a_standby_relays_for_half_its_time_or_decides_from_its_replica() {
        let standby =
            |route: Option<&OwnerStatus>| choose(AskedAs::Standby, &SlotState::NotHeld, route);
        let on_copy = |degraded| DecideOnCopy { degraded };
        let relayed = Relay(node("owner"), at(110));
        for has_copy in [true, false] {
            let reachable = OwnerStatus {
                has_copy,
                ..reachable()
            };
            assert_eq!(standby(Some(&reachable)), relayed);
            let after = Disposition::after_relay(AskedAs::Standby, Some(&reachable));
            assert_eq!(after, on_copy(!has_copy));
            let unreachable = OwnerStatus {
                is_usable: false,
                ..reachable
            };
            assert_eq!(standby(Some(&unreachable)), on_copy(!has_copy));
        }
        assert_eq!(standby(None), on_copy(true));
        let reachable = reachable();
        let late = |until| {
            Disposition::choose(
                AskedAs::Standby,
                &SlotState::NotHeld,
                (at(100), until),
                Some(&reachable),
            )
        };
        assert_eq!(late(at(102)), Relay(node("owner"), at(101)));
        assert_eq!(
            late(Nanos::new(101_999_999)),
            on_copy(false),
            "no time to relay"
        );
        assert_eq!(late(at(50)), on_copy(false));
    }

    fn hold() -> impl Strategy<Value = SlotState> {
        let given = |name| SlotState::HandedOff(node(name));
        prop_oneof![
            3 => Just(SlotState::Held),
            1 => Just(SlotState::NotHeld),
            1 => Just(SlotState::Awaiting),
            1 => Just(SlotState::Overdue),
            1 => Just(given("a")),
            1 => Just(given("b")),
        ]
    }

    proptest! {
        /// In any order, a check is decided only if all its slots can be, and is degraded if any is overdue.
        #[test]
        fn all_slots_of_a_check_are_held_or_none(holds in prop::collection::vec(hold(), 1..6)) {
            let joined = SlotState::of_all(holds.clone());
            let has = |hold: &SlotState| holds.contains(hold);
            let all = |hold: &SlotState| holds.iter().all(|one| one == hold);
            let gives = holds.iter().any(|hold| matches!(hold, SlotState::HandedOff(_)));
            let expected = if all(&holds[0]) {
                holds[0].clone()
            } else if has(&SlotState::NotHeld) || gives {
                SlotState::NotHeld
            } else if has(&SlotState::Awaiting) {
                SlotState::Awaiting
            } else {
                SlotState::Overdue
            };
            prop_assert_eq!(joined, expected);
        }
    }

    #[cfg(any(debug_assertions, feature = "sabotage"))]
    #[test]
    fn the_mutant_stops_a_standby_from_relaying() {
        use crate::sabotage::{Sabotage, set};
        set(Some(Sabotage::StandbyNeverRelays));
        let standby = choose(AskedAs::Standby, &SlotState::NotHeld, Some(&reachable()));
        assert_eq!(standby, DecideOnCopy { degraded: false });
        set(None);
    }
}
