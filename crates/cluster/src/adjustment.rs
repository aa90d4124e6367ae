//! Amendments: changes of counters that reach their owners once each, such as the charge of a refused
//! check that goes back.
//!
//! The entry node repeats an amendment until it is acknowledged or until what it would change has
//! left the counter anyway; the owner tells repetitions by number. Where a give-back fails the error is
//! towards refusing.

mod dedup;
mod queue;

use tollgate_limit::{Algorithm, Ask, Change, Nanos};
use tollgate_wire::identity::BootId;

pub use self::{
    dedup::{AMEND_WINDOW, Acceptance, AmendWindow},
    queue::{AmendQueue, QueueFull},
};

/// What an age may lack when the owner hears of it: a receipt tells whole seconds, which errs by two, and the way takes a
/// while. Of a bucket so much more may have flowed out, which must not go back.
const MAY_BE_OLDER: Nanos = Nanos::from_millis(2_100);

/// A change of a counter that must reach its owner, once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amendment {
    /// The counter, its rule and the units.
    pub ask: Ask,
    /// What is to be done.
    pub change: Change,
}

impl Amendment {
    /// How long it is of use: as long as what is charged now stays in the counter, which of a bucket is
    /// the time that a full one takes to drain; of a reset the longest ban too.
    #[must_use]
    pub fn life(&self) -> Nanos {
        let rule = &self.ask.rule;
        let window = rule.window().span();
        let charge = rule.algorithm.refill().max(window);
        let ban = match self.change {
            Change::Reset => rule.ban.map_or(Nanos::ZERO, |ban| ban.longest),
            Change::GiveBack { .. }
            | Change::Refund
            | Change::RefundOf { .. }
            | Change::Charge
            | Change::Failure => Nanos::ZERO,
        };
        charge.max(ban)
    }

    /// How long it is of use still, of a charge that was made so long ago. What is charged now, and a
    /// failure, are new.
    #[must_use]
    pub fn life_left(&self, age: Nanos) -> Nanos {
        match self.change {
            Change::GiveBack { .. } | Change::Refund | Change::RefundOf { .. } => {
                self.life().saturating_sub(age)
            }
            Change::Charge | Change::Failure | Change::Reset => self.life(),
        }
    }

    /// Whether it means the same to another owner than the one that it was for: a slice is one of its
    /// clock, but a permit's number is nobody else's, and a fixed window starts at one instant of Unix time.
    #[must_use]
    pub const fn outlives_owner(&self) -> bool {
        match self.change {
            Change::GiveBack { .. } => matches!(
                self.ask.rule.algorithm,
                Algorithm::Concurrency(_) | Algorithm::FixedWindow(_)
            ),
            Change::Refund
            | Change::RefundOf { .. }
            | Change::Charge
            | Change::Failure
            | Change::Reset => true,
        }
    }

    /// What says as much to another owner than the one that it was for, of a charge that is so old.
    #[must_use]
    pub fn for_another_owner(self, age: Nanos) -> Self {
        if self.outlives_owner() {
            return self;
        }
        Self {
            change: Change::RefundOf { age },
            ..self
        }
    }

    /// As it is at an instant: a charge that is given back grows older while it waits.
    fn at(self, now: Nanos, expires: Nanos) -> Self {
        match self.change {
            Change::RefundOf { .. } => Self {
                change: Change::RefundOf {
                    age: self.age(now, expires),
                },
                ..self
            },
            Change::GiveBack { slice, .. } => Self {
                change: Change::GiveBack {
                    slice,
                    age: self.age(now, expires),
                },
                ..self
            },
            Change::Refund | Change::Charge | Change::Failure | Change::Reset => self,
        }
    }

    /// How old what it takes back is at most when its owner hears of it: it expires when what was charged then has
    /// left the counter.
    fn age(&self, now: Nanos, expires: Nanos) -> Nanos {
        let age = self.life().saturating_sub(expires.saturating_sub(now));
        age.saturating_add(MAY_BE_OLDER)
    }
}

/// An amendment and what bounds it; out of a queue, one that its owner did not take, for the next owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Returned {
    /// What is to be done.
    pub amendment: Amendment,
    /// When it is of no use any more.
    pub expires: Nanos,
    /// The boot of the only owner that it means just this to; `None` if it is any that owns the key.
    pub boot: Option<BootId>,
}

impl Returned {
    /// The same for whoever owns the key now, which is this boot, as it is now.
    #[must_use]
    pub fn for_owner(self, now: Nanos, owner: BootId) -> Self {
        if self.boot.is_none_or(|boot| boot == owner) {
            return Self {
                amendment: self.amendment.at(now, self.expires),
                ..self
            };
        }
        let age = self.amendment.age(now, self.expires);
        Self {
            amendment: self.amendment.for_another_owner(age),
            expires: self.expires,
            boot: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{
        Algorithm, Ask, Ban, Change, Concurrency, Cost, KeyHash, LeakyBucket, Nanos, OldestSlice,
        Rule, SlidingLog, SlidingWindow, TokenBucket, Window,
    };
    use tollgate_wire::identity::BootId;

    use super::{AmendQueue, Amendment};

    const fn at(millis: u64) -> Nanos {
        Nanos::from_millis(millis)
    }

    fn window() -> Window {
        Window::new(at(1_000)).unwrap()
    }

    fn amendment(algorithm: Algorithm, change: Change) -> Amendment {
        let ask = Ask {
            key: KeyHash::from_halves(1, 2),
            rule: Rule::new(algorithm),
            cost: Cost::ONE,
        };
        Amendment { ask, change }
    }

    fn sliding_window() -> Algorithm {
        Algorithm::SlidingWindow(SlidingWindow {
            limit: 5,
            window: window(),
            slices: 1,
            oldest: OldestSlice::Weighted,
        })
    }

    /// A charge stays in a bucket until it has drained, which may take many windows.
    #[test]
    fn it_lives_as_long_as_what_it_changes() {
        let (limit, window) = (10, window());
        let bucket = |limit, burst| {
            Algorithm::TokenBucket(TokenBucket {
                limit,
                window,
                burst,
            })
        };
        let queue = |limit, queue| {
            Algorithm::LeakyBucket(LeakyBucket {
                limit,
                window,
                queue,
            })
        };
        for (algorithm, life) in [
            (sliding_window(), at(1_000)),
            (
                Algorithm::SlidingLog(SlidingLog { limit, window }),
                at(1_000),
            ),
            (
                Algorithm::Concurrency(Concurrency { limit, ttl: window }),
                at(1_000),
            ),
            (bucket(10, 10), at(1_000)),
            (bucket(10, 3), at(1_000)),
            (bucket(10, 1_000), at(100_000)),
            (bucket(3, 10), Nanos::new(3_333_333_334)),
            (bucket(0, 0), at(1_000)),
            (bucket(1, 1 << 53), Nanos::MAX),
            (queue(10, 99), at(10_000)),
            (queue(0, 99), at(1_000)),
        ] {
            for change in [
                Change::GiveBack {
                    slice: 0,
                    age: Nanos::ZERO,
                },
                Change::Refund,
                Change::Charge,
                Change::Failure,
                Change::Reset,
            ] {
                assert_eq!(amendment(algorithm, change).life(), life, "{algorithm:?}");
            }
        }
    }

    /// A give-back that comes when its charge has left would take what another has charged.
    #[test]
    fn of_a_charge_that_was_made_before_less_is_left() {
        let left = |change, age| amendment(sliding_window(), change).life_left(at(age));
        for change in [
            Change::GiveBack {
                slice: 0,
                age: Nanos::ZERO,
            },
            Change::Refund,
        ] {
            assert_eq!(left(change, 0), at(1_000));
            assert_eq!(left(change, 400), at(600));
            assert_eq!(left(change, 1_400), Nanos::ZERO);
        }
        for change in [Change::Charge, Change::Failure, Change::Reset] {
            assert_eq!(left(change, 400), at(1_000));
        }
    }

    /// A ban outlives the window: so must what lifts it, and a charge need not.
    #[test]
    fn a_reset_lives_as_long_as_a_ban() {
        let with_ban = |change| {
            let mut amendment = amendment(sliding_window(), change);
            amendment.ask.rule.ban = Some(Ban {
                length: at(5_000),
                escalation: 2_000,
                longest: at(60_000),
            });
            amendment
        };
        assert_eq!(with_ban(Change::Reset).life(), at(60_000));
        assert_eq!(with_ban(Change::Refund).life(), at(1_000));
        let mut queue = AmendQueue::new(BootId(1));
        queue.push(at(0), with_ban(Change::Reset)).unwrap();
        queue.expire(at(59_999));
        assert_eq!(queue.len(), 1);
        queue.expire(at(60_000));
        assert!(queue.is_empty());
    }
}
