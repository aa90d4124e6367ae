//! Decides what the entry node does when a forwarded check fails: retry, fail over to the standby, or fall back.
//!
//! - After a timeout, a `TooLate` response or an open circuit breaker, it fails over at once.
//! - After a lost connection, it resends once and then fails over.
//! - After `NotOwner`, it takes the first of these steps that applies and that it has not tried:
//!   1. Ask the newest owner, if that is another member.
//!   2. Send each limit separately, because a handoff may have left the limits' keys on different nodes.
//!   3. Fetch the peer's member list, if the peer still appears to be the owner and step 1 was never taken.
//!   4. Fail over.
//! - If the failover fails too, or time runs out, each limit's fallback decides.
//!
//! The check must finish by its deadline (guarantee P3) without being counted twice. A retry is safe in three cases:
//!
//! - It reuses the request number, which the owner deduplicates.
//! - The peer responded that it counted nothing.
//! - It goes to the standby with the original number, and a late charge by the owner is rolled back.
//!
//! Without step 2, a check would fail over during a rebalance although both of its owners are alive. Limits without a
//! common standby are split too, or they would go straight to the fallback. A split check is not atomic. After a
//! timeout, an owner may count both the combined and the split request, until its late response triggers a rollback.
//!
//! A relay that times out responds with `NoAnswer`, which the check treats as a timeout. It does not count against the
//! relay's circuit breaker, which would send that node's other keys to their standbys.

use tollgate_limit::Nanos;

/// With less time left than this, a response would be too late and no request is sent.
pub const LEAST_TIME_TO_ASK: Nanos = Nanos::from_millis(1);

/// Why a forwarded check returned no verdicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Failure {
    /// The peer has a different placement. It counted nothing.
    NotOwner,
    /// The request may have waited through a pause of the peer's process. The peer counted nothing.
    TooLate,
    /// No reply in time. Whether it was counted is unknown.
    Timeout,
    /// The connection broke. Whether it was counted is unknown.
    ConnectionLost,
    /// The peer's circuit breaker is open, so nothing was sent.
    BreakerOpen,
}

/// The steps already tried for one *group*: the limits of a check that share an owner and travel in one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "a set: each step is independent of the others and taken at most once"
)]
pub struct Attempts {
    /// The request was resent with the same number.
    pub repeated: bool,
    /// The request was sent to a new owner.
    pub redirected: bool,
    /// The member list was fetched from the peer that responded `NotOwner`.
    pub pulled: bool,
    /// The group was split into single limits, or has only one.
    pub apart: bool,
    /// The check failed over, or there was no node to fail over to.
    pub standby: bool,
}

/// The slots' owner in the newest placement, compared with the peer that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewestOwner {
    /// The same peer.
    Same,
    /// Another member, maybe this node.
    Other,
    /// There is no owner, or the limits now have different owners.
    None,
}

/// The next step. The caller records each step except `FallBack` in [`Attempts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Resend with the same number on the peer's new connection.
    AskAgain,
    /// Send to the owner in the newest placement.
    AskNewOwner,
    /// Send each limit separately to its newest owner. That may be the same peer, which decides the
    /// keys that it still holds and relays the others.
    AskApart,
    /// Fetch the peer's member list, then route again.
    PullMembers,
    /// Fail over to the node that [`failover_target`] selects. No other node is tried after it.
    AskStandby,
    /// Apply each limit's fallback.
    FallBack,
}

/// Chooses the next step. Each is taken at most once per limit, so at most five precede the fallback.
#[must_use]
pub fn next_step(
    failure: Failure,
    attempts: Attempts,
    time_left: Nanos,
    newest: NewestOwner,
) -> NextStep {
    if time_left < LEAST_TIME_TO_ASK || attempts.standby {
        return NextStep::FallBack;
    }
    match failure {
        Failure::NotOwner if attempts.redirected && attempts.apart => NextStep::AskStandby,
        Failure::NotOwner if attempts.redirected => NextStep::AskApart,
        Failure::NotOwner => match newest {
            NewestOwner::Other => NextStep::AskNewOwner,
            NewestOwner::Same | NewestOwner::None if !attempts.apart => NextStep::AskApart,
            NewestOwner::Same if !attempts.pulled => NextStep::PullMembers,
            NewestOwner::Same | NewestOwner::None => NextStep::AskStandby,
        },
        Failure::ConnectionLost if !attempts.repeated => NextStep::AskAgain,
        Failure::ConnectionLost | Failure::TooLate | Failure::Timeout | Failure::BreakerOpen => {
            NextStep::AskStandby
        }
    }
}

/// Selects the failover target from the newest placement: the slot's owner if that has changed,
/// otherwise its standby. `None` if `failed` is the only candidate.
///
/// Either target is addressed as a standby and gets the number of the failed request.
#[must_use]
pub fn failover_target<M: PartialEq>(
    failed: &M,
    owner: Option<M>,
    standby: Option<M>,
) -> Option<M> {
    let mut ranked = [owner, standby].into_iter().flatten();
    ranked.find(|member| member != failed)
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::{
        Attempts, Failure, LEAST_TIME_TO_ASK, NewestOwner, NextStep, failover_target, next_step,
    };

    const FAILURES: [Failure; 5] = [
        Failure::NotOwner,
        Failure::TooLate,
        Failure::Timeout,
        Failure::ConnectionLost,
        Failure::BreakerOpen,
    ];
    const OWNERS: [NewestOwner; 3] = [NewestOwner::Same, NewestOwner::Other, NewestOwner::None];
    const NONE: Attempts = Attempts {
        repeated: false,
        redirected: false,
        pulled: false,
        apart: true,
        standby: false,
    };

    fn all_attempts() -> impl Iterator<Item = Attempts> {
        (0_u8..32).map(|bits| Attempts {
            repeated: bits & 1 != 0,
            redirected: bits & 2 != 0,
            pulled: bits & 4 != 0,
            apart: bits & 8 != 0,
            standby: bits & 16 != 0,
        })
    }

    #[test]
    fn each_failure_has_its_next_step() {
        use Failure::{BreakerOpen, ConnectionLost, NotOwner, Timeout, TooLate};
        use NextStep::{AskAgain, AskApart, AskNewOwner, AskStandby, PullMembers};
        let repeated = Attempts {
            repeated: true,
            ..NONE
        };
        let redirected = Attempts {
            redirected: true,
            ..NONE
        };
        let pulled = Attempts {
            pulled: true,
            ..NONE
        };
        let joint = Attempts {
            apart: false,
            ..NONE
        };
        let joint_redirected = Attempts {
            redirected: true,
            ..joint
        };
        // The expected steps are in the order of `OWNERS`.
        for (failure, attempts, steps) in [
            (NotOwner, NONE, [PullMembers, AskNewOwner, AskStandby]),
            (NotOwner, repeated, [PullMembers, AskNewOwner, AskStandby]),
            (NotOwner, pulled, [AskStandby, AskNewOwner, AskStandby]),
            (NotOwner, redirected, [AskStandby; 3]),
            (NotOwner, joint, [AskApart, AskNewOwner, AskApart]),
            (NotOwner, joint_redirected, [AskApart; 3]),
            (Timeout, joint, [AskStandby; 3]),
            (ConnectionLost, NONE, [AskAgain; 3]),
            (ConnectionLost, redirected, [AskAgain; 3]),
            (ConnectionLost, repeated, [AskStandby; 3]),
            (Timeout, NONE, [AskStandby; 3]),
            (Timeout, redirected, [AskStandby; 3]),
            (TooLate, NONE, [AskStandby; 3]),
            (BreakerOpen, NONE, [AskStandby; 3]),
        ] {
            for (newest, step) in OWNERS.into_iter().zip(steps) {
                let next = next_step(failure, attempts, LEAST_TIME_TO_ASK, newest);
                assert_eq!(next, step, "{failure:?} {attempts:?} {newest:?}");
            }
        }
    }

    #[test]
    fn without_time_or_after_the_standby_there_is_only_the_fallback() {
        let too_little = LEAST_TIME_TO_ASK.saturating_sub(Nanos::new(1));
        for failure in FAILURES {
            for newest in OWNERS {
                for attempts in all_attempts() {
                    let step = next_step(failure, attempts, too_little, newest);
                    assert_eq!(step, NextStep::FallBack);
                    let step = next_step(failure, attempts, Nanos::MAX, newest);
                    assert_eq!(step == NextStep::FallBack, attempts.standby);
                }
            }
        }
    }

    /// Any sequence of failures ends after at most five steps, with the standby last.
    #[test]
    fn every_sequence_of_retries_terminates() {
        fn longest(attempts: Attempts) -> u32 {
            let mut most = 0;
            for failure in FAILURES {
                for newest in OWNERS {
                    let mut after = attempts;
                    match next_step(failure, attempts, Nanos::MAX, newest) {
                        NextStep::AskAgain => after.repeated = true,
                        NextStep::AskNewOwner => after.redirected = true,
                        NextStep::AskApart => after.apart = true,
                        NextStep::PullMembers => after.pulled = true,
                        NextStep::AskStandby => after.standby = true,
                        NextStep::FallBack => {
                            assert!(attempts.standby, "the standby is asked before");
                            continue;
                        }
                    }
                    assert_ne!(after, attempts, "no step is taken twice");
                    most = most.max(1 + longest(after));
                }
            }
            most
        }
        assert_eq!(longest(Attempts::default()), 5);
    }

    #[test]
    fn a_new_owner_is_preferred_to_the_standby() {
        let (old, new, third) = (1, 2, 3);
        assert_eq!(failover_target(&old, Some(old), Some(new)), Some(new));
        assert_eq!(failover_target(&old, Some(new), Some(third)), Some(new));
        assert_eq!(failover_target(&old, Some(new), Some(old)), Some(new));
        assert_eq!(failover_target(&old, Some(old), None), None);
        assert_eq!(failover_target(&old, None, None), None);
    }
}
