//! One counter under a rule: read it, decide, charge, give back, whatever the algorithm.
//!
//! The only place that goes from a rule to the words of its algorithm. Pure functions on borrowed words.
//! What goes back is in `counter::back`. Knows nothing of keys, tables, locks or clocks. Invariant: a refusal
//! and a peek write nothing (P4).

pub(crate) mod merge;

use crate::{
    algorithm::{
        admission::{self, Admission},
        bucket::{self, Numbers},
        fixed_window,
        log::{self, Which},
        sliding_window,
    },
    rule::{Algorithm, LeakyBucket, Rule, TokenBucket},
    units::{Cost, MAX_UNITS, Nanos},
    verdict::{Mode, Outcome, Verdict},
};

/// An instant of the monotonic clock, and what turns it into Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Moment {
    pub(crate) now: Nanos,
    /// Unix time of the clock's origin.
    pub(crate) unix_origin: Nanos,
}

impl Moment {
    const fn unix(&self, at: Nanos) -> Nanos {
        self.unix_origin.saturating_add(at)
    }
}

/// A counter to read: its words, and what its cell remembers beside them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CounterRef<'a> {
    /// What it noted of the rule that it saw last, [`Rule::recorded_capacity`].
    pub(crate) seen: u64,
    /// The last charge.
    pub(crate) latest: Nanos,
    pub(crate) words: &'a [u64],
}

impl CounterRef<'_> {
    /// A counter in which nothing was ever counted.
    pub(crate) const fn empty(rule: &Rule, now: Nanos) -> Self {
        Self {
            seen: rule.recorded_capacity(),
            latest: now,
            words: &[],
        }
    }
}

/// A counter to write.
#[derive(Debug)]
pub(crate) struct CounterMut<'a> {
    /// What it noted of the rule that it saw last, [`Rule::recorded_capacity`].
    pub(crate) seen: u64,
    /// The last charge.
    pub(crate) latest: &'a mut Nanos,
    pub(crate) words: &'a mut [u64],
}

impl CounterMut<'_> {
    const fn view(&self) -> CounterRef<'_> {
        CounterRef {
            seen: self.seen,
            latest: *self.latest,
            words: self.words,
        }
    }
}

/// Words of a new counter.
pub(crate) fn word_count(algorithm: &Algorithm) -> usize {
    match algorithm {
        Algorithm::SlidingWindow(rule) => usize::from(rule.slices).saturating_add(1),
        Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => log::MIN_WORDS,
        Algorithm::FixedWindow(_) => fixed_window::WORDS,
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => bucket::WORDS,
    }
}

/// A counter as it stands at an instant.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CounterUsage<'a> {
    Window(sliding_window::WindowUsage<'a>),
    Entries(log::LogUsage<'a>),
    Fixed(fixed_window::FixedUsage),
    Bucket(bucket::BucketUsage),
}

impl<'a> CounterUsage<'a> {
    /// Reads a counter.
    pub(crate) fn at(rule: &'a Rule, held: CounterRef<'a>, at: Moment) -> Self {
        let CounterRef {
            seen,
            latest,
            words,
        } = held;
        match &rule.algorithm {
            Algorithm::SlidingWindow(rule) => {
                Self::Window(sliding_window::WindowUsage::at(rule, words, latest, at.now))
            }
            Algorithm::SlidingLog(rule) => {
                Self::Entries(log::LogUsage::at(words, rule.window, latest, at.now))
            }
            Algorithm::Concurrency(rule) => {
                Self::Entries(log::LogUsage::at(words, rule.ttl, latest, at.now))
            }
            Algorithm::FixedWindow(rule) => {
                let (latest, now) = (at.unix(latest), at.unix(at.now));
                Self::Fixed(fixed_window::FixedUsage::at(rule, words, latest, now))
            }
            Algorithm::TokenBucket(bucket) => {
                let numbers = numbers_of_token_bucket(bucket, rule.ceiling);
                Self::Bucket(bucket::BucketUsage::at(
                    numbers,
                    words,
                    (seen, latest),
                    at.now,
                ))
            }
            Algorithm::LeakyBucket(bucket) => {
                let numbers = numbers_of_leaky_bucket(bucket, rule.ceiling);
                Self::Bucket(bucket::BucketUsage::at(
                    numbers,
                    words,
                    (seen, latest),
                    at.now,
                ))
            }
        }
    }

    /// Whether the next charge needs longer words, and how many if so.
    pub(crate) fn words_to_grow(&self) -> Option<usize> {
        match self {
            Self::Entries(reading) if reading.is_full() => {
                let doubled = reading.live().saturating_mul(2);
                Some(log::words_for(doubled))
            }
            Self::Entries(_) | Self::Window(_) | Self::Fixed(_) | Self::Bucket(_) => None,
        }
    }
}

impl admission::Usage for CounterUsage<'_> {
    fn used(&self) -> u64 {
        match self {
            Self::Window(reading) => reading.used(),
            Self::Entries(reading) => reading.used(),
            Self::Fixed(reading) => reading.used(),
            Self::Bucket(reading) => reading.used(),
        }
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        match self {
            Self::Window(reading) => reading.wait_until_within(room),
            Self::Entries(reading) => reading.wait_until_within(room),
            Self::Fixed(reading) => reading.wait_until_within(room),
            Self::Bucket(reading) => reading.wait_until_within(room),
        }
    }

    fn wait_until_empty(&self) -> Nanos {
        match self {
            Self::Window(reading) => reading.wait_until_empty(),
            Self::Entries(reading) => reading.wait_until_empty(),
            Self::Fixed(reading) => reading.wait_until_empty(),
            Self::Bucket(reading) => reading.wait_until_empty(),
        }
    }
}

/// Whether a check would be admitted if `pending` were charged before: the verdict without its waits.
pub(crate) fn outcome(
    rule: &Rule,
    held: CounterRef<'_>,
    at: Moment,
    (cost, pending): (Cost, Cost),
) -> Outcome {
    let reading = CounterUsage::at(rule, held, at);
    Admission::of(rule).outcome(&reading, cost, pending)
}

/// What a counter would say if `pending` were charged before; charges nothing.
pub(crate) fn peek(
    rule: &Rule,
    held: CounterRef<'_>,
    at: Moment,
    (cost, pending): (Cost, Cost),
) -> Verdict {
    let reading = CounterUsage::at(rule, held, at);
    let terms = Admission::of(rule);
    let outcome = terms.outcome(&reading, cost, pending);
    Verdict {
        delay: delay(rule, &reading, outcome, pending),
        ..terms.verdict(&reading, outcome, (cost, pending))
    }
}

/// Whether a check with that outcome is counted.
pub(crate) fn should_charge(outcome: Outcome, cost: Cost, mode: Mode) -> bool {
    outcome == Outcome::Allow && mode == Mode::Consume && cost > Cost::ZERO
}

/// Decides one check, and charges it if it is admitted and consumes. `number` names a permit.
pub(crate) fn decide(
    rule: &Rule,
    held: CounterMut<'_>,
    at: Moment,
    (cost, mode): (Cost, Mode),
    number: u64,
) -> Verdict {
    let terms = Admission::of(rule);
    if let Algorithm::SlidingWindow(window) = &rule.algorithm {
        let CounterMut { latest, words, .. } = held;
        return sliding_window::decide((window, &terms), words, latest, at.now, (cost, mode));
    }
    let reading = CounterUsage::at(rule, held.view(), at);
    let outcome = terms.outcome(&reading, cost, Cost::ZERO);
    let delay = delay(rule, &reading, outcome, Cost::ZERO);
    if !should_charge(outcome, cost, mode) {
        return Verdict {
            delay,
            ..terms.verdict(&reading, outcome, (cost, Cost::ZERO))
        };
    }
    let CounterMut { latest, words, .. } = held;
    let place = charge(
        rule,
        CounterMut {
            seen: held.seen,
            latest,
            words,
        },
        at,
        (cost.units(), number),
    );
    let charged = CounterRef {
        seen: rule.recorded_capacity(),
        latest: *latest,
        words,
    };
    let reading = CounterUsage::at(rule, charged, at);
    Verdict {
        delay,
        charged_slice: place,
        ..terms.verdict(&reading, outcome, (cost, Cost::ZERO))
    }
}

/// Counts units without asking whether they fit; `number` names a permit. Returns where they went, as
/// [`refund_at`] takes it.
pub(crate) fn charge(
    rule: &Rule,
    held: CounterMut<'_>,
    at: Moment,
    (units, number): (u64, u64),
) -> u64 {
    let CounterMut {
        seen,
        latest,
        words,
    } = held;
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            sliding_window::charge(rule, words, latest, at.now, units)
        }
        Algorithm::SlidingLog(rule) => {
            log::charge(words, rule.window, latest, (at.now, units), 0).as_nanos()
        }
        Algorithm::Concurrency(rule) => {
            log::charge(words, rule.ttl, latest, (at.now, units), number);
            number
        }
        Algorithm::FixedWindow(window) => {
            let (before, now) = (at.unix(*latest), at.unix(at.now));
            let reading = fixed_window::FixedUsage::at(window, words, before, now);
            let units = match rule.has_overdraft() {
                true => units.min(MAX_UNITS.saturating_sub(admission::Usage::used(&reading))),
                false => units,
            };
            fixed_window::charge(words, &reading, units);
            *latest = at.now.max(*latest);
            reading.start()
        }
        Algorithm::TokenBucket(bucket) => {
            let numbers = numbers_of_token_bucket(bucket, rule.ceiling);
            charge_bucket(numbers, (words, latest, seen), at.now, units)
        }
        Algorithm::LeakyBucket(bucket) => {
            let numbers = numbers_of_leaky_bucket(bucket, rule.ceiling);
            charge_bucket(numbers, (words, latest, seen), at.now, units)
        }
    }
}

/// Counts units on a counter that is there, as an amendment does: a bucket keeps the numbers that it saw.
pub(crate) fn charge_adjustment(
    rule: &Rule,
    held: CounterMut<'_>,
    at: Moment,
    (units, number): (u64, u64),
) {
    let numbers = match &rule.algorithm {
        Algorithm::TokenBucket(bucket) => numbers_of_token_bucket(bucket, rule.ceiling),
        Algorithm::LeakyBucket(bucket) => numbers_of_leaky_bucket(bucket, rule.ceiling),
        Algorithm::SlidingWindow(_)
        | Algorithm::SlidingLog(_)
        | Algorithm::FixedWindow(_)
        | Algorithm::Concurrency(_) => {
            charge(rule, held, at, (units, number));
            return;
        }
    };
    let CounterMut {
        seen,
        latest,
        words,
    } = held;
    let numbers = numbers.as_seen(words, seen);
    charge_bucket(numbers, (words, latest, seen), at.now, units);
}

fn charge_bucket(
    numbers: Numbers,
    (words, latest, seen): (&mut [u64], &mut Nanos, u64),
    now: Nanos,
    units: u64,
) -> u64 {
    let reading = bucket::BucketUsage::at(numbers, words, (seen, *latest), now);
    let place = bucket::charge(words, &reading, now.max(*latest), units);
    *latest = now.max(*latest);
    place
}

/// Takes units back from where a charge went, at most down to zero. Returns whether a word changed: not
/// if it is over or was never made. It was charged so long ago, or less.
pub(crate) fn refund_at(
    rule: &Rule,
    held: CounterMut<'_>,
    at: Moment,
    (place, age, cost): (u64, Nanos, Cost),
) -> bool {
    let CounterMut {
        seen,
        latest,
        words,
    } = held;
    let back = Back::Place(place, age);
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            sliding_window::refund_at(rule, words, *latest, at.now, (place, cost))
        }
        Algorithm::SlidingLog(_) => log::refund_at(words, Which::Instant(place), cost),
        Algorithm::Concurrency(_) => log::refund_at(words, Which::Number(place), cost),
        Algorithm::FixedWindow(rule) => {
            let (before, now) = (at.unix(*latest), at.unix(at.now));
            let reading = fixed_window::FixedUsage::at(rule, words, before, now);
            fixed_window::refund_at(words, &reading, place, cost)
        }
        Algorithm::TokenBucket(bucket) => {
            let numbers = numbers_of_token_bucket(bucket, rule.ceiling);
            take_from_bucket(numbers, (words, latest, seen), (back, at.now), cost)
        }
        Algorithm::LeakyBucket(bucket) => {
            let numbers = numbers_of_leaky_bucket(bucket, rule.ceiling);
            take_from_bucket(numbers, (words, latest, seen), (back, at.now), cost)
        }
    }
}

/// Takes back what is left of a charge that is so old, the oldest first, at most down to zero. Returns whether a
/// word changed. Permits are released, never refunded.
pub(crate) fn refund(
    rule: &Rule,
    held: CounterMut<'_>,
    at: Moment,
    (cost, age): (Cost, Nanos),
) -> bool {
    let CounterMut {
        seen,
        latest,
        words,
    } = held;
    let back = Back::Age(age);
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            sliding_window::refund(rule, words, *latest, at.now, cost)
        }
        Algorithm::SlidingLog(rule) => log::refund(words, rule.window, (*latest, at.now), cost),
        Algorithm::Concurrency(_) => false,
        Algorithm::FixedWindow(rule) => {
            let (before, now) = (at.unix(*latest), at.unix(at.now));
            let reading = fixed_window::FixedUsage::at(rule, words, before, now);
            fixed_window::refund(words, &reading, cost)
        }
        Algorithm::TokenBucket(bucket) => {
            let numbers = numbers_of_token_bucket(bucket, rule.ceiling);
            take_from_bucket(numbers, (words, latest, seen), (back, at.now), cost)
        }
        Algorithm::LeakyBucket(bucket) => {
            let numbers = numbers_of_leaky_bucket(bucket, rule.ceiling);
            take_from_bucket(numbers, (words, latest, seen), (back, at.now), cost)
        }
    }
}

/// Which charge of a bucket goes back.
#[derive(Clone, Copy, Debug)]
enum Back {
    /// The one of that place, which is so old at most.
    Place(u64, Nanos),
    /// One that is so old.
    Age(Nanos),
}

fn take_from_bucket(
    numbers: Numbers,
    (words, latest, seen): (&mut [u64], &mut Nanos, u64),
    (back, now): (Back, Nanos),
    cost: Cost,
) -> bool {
    let numbers = numbers.as_seen(words, seen);
    let reading = bucket::BucketUsage::at(numbers, words, (seen, *latest), now);
    let wrote = match back {
        Back::Place(place, age) => bucket::refund_at(words, &reading, now, (place, age, cost)),
        Back::Age(age) => bucket::refund(words, &reading, now, (cost, age)),
    };
    if wrote {
        *latest = now.max(*latest);
    }
    wrote
}

/// What an admitted request must wait so that the outflow is even: what was there before it flows first.
fn delay(rule: &Rule, before: &CounterUsage<'_>, outcome: Outcome, pending: Cost) -> Nanos {
    match (&rule.algorithm, before) {
        (Algorithm::LeakyBucket(_), CounterUsage::Bucket(bucket)) if outcome == Outcome::Allow => {
            bucket.backlog(pending)
        }
        _ => Nanos::ZERO,
    }
}

const fn numbers_of_token_bucket(rule: &TokenBucket, ceiling: u64) -> Numbers {
    Numbers {
        limit: rule.limit,
        window: rule.window,
        capacity: rule.burst,
        ceiling,
    }
}

const fn numbers_of_leaky_bucket(rule: &LeakyBucket, ceiling: u64) -> Numbers {
    Numbers {
        limit: rule.limit,
        window: rule.window,
        capacity: rule.capacity(),
        ceiling,
    }
}
