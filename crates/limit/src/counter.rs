//! Reads, decides, charges and refunds one counter, by dispatching from its [`Rule`] to the algorithm.
//!
//! A check reads the counter's usage, asks [`Admission`] whether the cost fits, and charges it only if so. The store
//! passes in the time and the counter's state, a slice of `u64` *words*. A charge returns its *position*, such as its
//! time slice, by which a refund finds it. [`merge`] does the same dispatch for replication.
//!
//! Buckets need extra care, because rules with different limits and capacities (*tiers*, such as a free and a paid
//! plan) can share one bucket. The bucket stores the parameters of its last charge, which may differ from those of
//! `rule`.
//!
//! Invariants: a refusal or a *peek* (a check that only reads) writes nothing, which is P4 in `docs/guarantees.md`. A
//! refund never exceeds the charges that still count, so it cannot cause admissions beyond the algorithm's guarantee.

pub(crate) mod merge;

use crate::{
    algorithm::{
        admission::{self, Admission},
        bucket::{self, BucketParams, BucketUsage},
        fixed_window, log, sliding_window,
    },
    rule::{Algorithm, Rule},
    units::{Cost, MAX_UNITS, Nanos},
    verdict::{Mode, Outcome, Verdict},
};

/// The monotonic time, and the offset that converts it to Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockReading {
    pub(crate) now: Nanos,
    /// The Unix time of the monotonic clock's origin.
    pub(crate) unix_origin: Nanos,
}

impl ClockReading {
    /// The same instant on a monotonic clock that is ahead by `nanos`. Only for a sliding window, which ignores Unix time.
    pub(crate) const fn ahead_by(self, nanos: u64) -> Self {
        Self {
            now: self.now.saturating_add(Nanos::new(nanos)),
            ..self
        }
    }

    const fn unix(&self, at: Nanos) -> Nanos {
        self.unix_origin.saturating_add(at)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CounterRef<'a> {
    /// The capacity of the rule that last charged the counter. A bucket records that rule's `ceiling` instead, the
    /// largest capacity of any tier, by which it tells an edited limit from a switch of tiers.
    pub(crate) recorded_capacity: u64,
    /// The time of the last charge.
    pub(crate) updated_at: Nanos,
    pub(crate) words: &'a [u64],
}

impl CounterRef<'_> {
    pub(crate) const fn empty(rule: &Rule, now: Nanos) -> Self {
        Self {
            recorded_capacity: rule.recorded_capacity(),
            updated_at: now,
            words: &[],
        }
    }
}

#[derive(Debug)]
pub(crate) struct CounterMut<'a> {
    /// See [`CounterRef::recorded_capacity`].
    pub(crate) recorded_capacity: u64,
    /// The time of the last charge.
    pub(crate) updated_at: &'a mut Nanos,
    pub(crate) words: &'a mut [u64],
}

impl CounterMut<'_> {
    const fn view(&self) -> CounterRef<'_> {
        CounterRef {
            recorded_capacity: self.recorded_capacity,
            updated_at: *self.updated_at,
            words: self.words,
        }
    }
}

/// The number of words in a new counter.
pub(crate) fn word_count(algorithm: &Algorithm) -> usize {
    match algorithm {
        Algorithm::SlidingWindow(rule) => usize::from(rule.slices).saturating_add(1),
        Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => log::MIN_WORDS,
        Algorithm::FixedWindow(_) => fixed_window::WORDS,
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => bucket::WORDS,
    }
}

/// The usage of a counter of any algorithm at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CounterUsage<'a> {
    Window(sliding_window::WindowUsage<'a>),
    Log(log::LogUsage<'a>),
    Fixed(fixed_window::FixedUsage),
    Bucket(BucketUsage),
}

impl<'a> CounterUsage<'a> {
    pub(crate) fn at(rule: &'a Rule, counter: CounterRef<'a>, at: ClockReading) -> Self {
        let (words, latest) = (counter.words, counter.updated_at);
        match &rule.algorithm {
            Algorithm::SlidingWindow(rule) => {
                Self::Window(sliding_window::WindowUsage::at(rule, words, latest, at.now))
            }
            Algorithm::SlidingLog(rule) => {
                Self::Log(log::LogUsage::at(words, rule.window, latest, at.now))
            }
            Algorithm::Concurrency(rule) => {
                Self::Log(log::LogUsage::at(words, rule.ttl, latest, at.now))
            }
            Algorithm::FixedWindow(rule) => {
                let (latest, now) = (at.unix(latest), at.unix(at.now));
                Self::Fixed(fixed_window::FixedUsage::at(rule, words, latest, now))
            }
            Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
                Self::Bucket(bucket_usage(bucket_params(rule), counter, at.now))
            }
        }
    }

    /// The number of words that the counter must grow to before the next charge, if any. Only logs grow.
    pub(crate) fn words_to_grow(&self) -> Option<usize> {
        match self {
            Self::Log(usage) if usage.is_full() => {
                let doubled = usage.live().saturating_mul(2);
                Some(log::words_for(doubled))
            }
            Self::Log(_) | Self::Window(_) | Self::Fixed(_) | Self::Bucket(_) => None,
        }
    }
}

impl admission::Usage for CounterUsage<'_> {
    fn used(&self) -> u64 {
        match self {
            Self::Window(usage) => usage.used(),
            Self::Log(usage) => usage.used(),
            Self::Fixed(usage) => usage.used(),
            Self::Bucket(usage) => usage.used(),
        }
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        match self {
            Self::Window(usage) => usage.wait_until_within(room),
            Self::Log(usage) => usage.wait_until_within(room),
            Self::Fixed(usage) => usage.wait_until_within(room),
            Self::Bucket(usage) => usage.wait_until_within(room),
        }
    }

    fn wait_until_empty(&self) -> Nanos {
        match self {
            Self::Window(usage) => usage.wait_until_empty(),
            Self::Log(usage) => usage.wait_until_empty(),
            Self::Fixed(usage) => usage.wait_until_empty(),
            Self::Bucket(usage) => usage.wait_until_empty(),
        }
    }
}

/// Like [`peek`], but computes only the outcome.
pub(crate) fn outcome(
    rule: &Rule,
    counter: CounterRef<'_>,
    at: ClockReading,
    (cost, pending): (Cost, Cost),
) -> Outcome {
    let usage = CounterUsage::at(rule, counter, at);
    Admission::of(rule).outcome(&usage, cost, pending)
}

/// The verdict on `cost` if `pending`, an earlier cost of the same check, were charged first. Charges nothing.
pub(crate) fn peek(
    rule: &Rule,
    counter: CounterRef<'_>,
    at: ClockReading,
    (cost, pending): (Cost, Cost),
) -> Verdict {
    let usage = CounterUsage::at(rule, counter, at);
    let admission = Admission::of(rule);
    let outcome = admission.outcome(&usage, cost, pending);
    Verdict {
        delay: delay(rule, &usage, outcome, pending),
        ..admission.verdict(&usage, outcome, (cost, pending))
    }
}

pub(crate) fn should_charge(outcome: Outcome, cost: Cost, mode: Mode) -> bool {
    outcome == Outcome::Allow && mode == Mode::Consume && cost > Cost::ZERO
}

/// Decides one check, and charges it if it is admitted and not a peek. A concurrency limit's permit gets `permit_id`.
pub(crate) fn decide(
    rule: &Rule,
    counter: CounterMut<'_>,
    at: ClockReading,
    (cost, mode): (Cost, Mode),
    permit_id: u64,
) -> Verdict {
    let admission = Admission::of(rule);
    // The default algorithm has a fast path that reads its slices only once.
    if let Algorithm::SlidingWindow(window) = &rule.algorithm {
        let CounterMut {
            updated_at: latest,
            words,
            ..
        } = counter;
        return sliding_window::decide((window, &admission), words, latest, at.now, (cost, mode));
    }
    let usage = CounterUsage::at(rule, counter.view(), at);
    let outcome = admission.outcome(&usage, cost, Cost::ZERO);
    let delay = delay(rule, &usage, outcome, Cost::ZERO);
    if !should_charge(outcome, cost, mode) {
        return Verdict {
            delay,
            ..admission.verdict(&usage, outcome, (cost, Cost::ZERO))
        };
    }
    // A bucket's usage after the charge follows from its usage before. The other algorithms read their words again.
    let charged_bucket = match &usage {
        CounterUsage::Bucket(bucket) => Some(bucket.after_charge(cost.units())),
        CounterUsage::Window(_) | CounterUsage::Log(_) | CounterUsage::Fixed(_) => None,
    };
    let (latest, words) = (counter.updated_at, counter.words);
    let reborrowed = CounterMut {
        recorded_capacity: counter.recorded_capacity,
        updated_at: latest,
        words,
    };
    let position = charge(rule, reborrowed, at, (cost.units(), permit_id));
    let charged = CounterRef {
        recorded_capacity: rule.recorded_capacity(),
        updated_at: *latest,
        words,
    };
    let usage =
        charged_bucket.map_or_else(|| CounterUsage::at(rule, charged, at), CounterUsage::Bucket);
    Verdict {
        delay,
        charged_slice: position,
        ..admission.verdict(&usage, outcome, (cost, Cost::ZERO))
    }
}

/// Charges `units` without checking the limit. Returns the position for [`refund_by_position`].
pub(crate) fn charge(
    rule: &Rule,
    counter: CounterMut<'_>,
    at: ClockReading,
    (units, permit_id): (u64, u64),
) -> u64 {
    let (words, latest) = (counter.words, counter.updated_at);
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            sliding_window::charge(rule, words, latest, at.now, units)
        }
        Algorithm::SlidingLog(rule) => {
            // A log's entries are not permits, so their id is 0.
            log::charge(words, rule.window, latest, (at.now, units), 0).as_nanos()
        }
        Algorithm::Concurrency(rule) => {
            log::charge(words, rule.ttl, latest, (at.now, units), permit_id);
            permit_id
        }
        Algorithm::FixedWindow(window) => {
            let (before, now) = (at.unix(*latest), at.unix(at.now));
            let usage = fixed_window::FixedUsage::at(window, words, before, now);
            // A rule with an *overdraft* also counts refused requests. Its count can exceed the limit, so cap it here.
            let units = match rule.has_overdraft() {
                true => units.min(MAX_UNITS.saturating_sub(admission::Usage::used(&usage))),
                false => units,
            };
            fixed_window::charge(words, &usage, units);
            *latest = at.now.max(*latest);
            usage.start()
        }
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            let before = CounterRef {
                recorded_capacity: counter.recorded_capacity,
                updated_at: *latest,
                words,
            };
            let usage = bucket_usage(bucket_params(rule), before, at.now);
            // While a small tier reads a bucket that a larger tier has filled, its room grows with the time since
            // `latest`. Setting `latest` to now would use up all that room. So the charge is *backdated*: `latest`
            // advances only by the time that `units` take to drain.
            let (usage, recorded_at) = usage.backdated(at.now, units).unwrap_or((usage, at.now));
            *latest = recorded_at.max(*latest);
            bucket::charge(words, &usage, *latest, units)
        }
    }
}

/// Like [`charge`], for an extra charge after the check, such as a settled cost above the estimate. A bucket keeps its
/// stored parameters, because `rule` dates from the check and may be outdated.
pub(crate) fn charge_adjustment(
    rule: &Rule,
    counter: CounterMut<'_>,
    at: ClockReading,
    (units, permit_id): (u64, u64),
) {
    if !matches!(
        rule.algorithm,
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_)
    ) {
        charge(rule, counter, at, (units, permit_id));
        return;
    }
    let (usage, now) = usage_for_adjustment(rule, counter.view(), at.now, units);
    *counter.updated_at = now.max(*counter.updated_at);
    bucket::charge(counter.words, &usage, *counter.updated_at, units);
}

/// Refunds the charge at `position`, which is at most `age` old, down to zero. Returns whether the state
/// changed; it does not if the charge has expired or was never made.
pub(crate) fn refund_by_position(
    rule: &Rule,
    counter: CounterMut<'_>,
    at: ClockReading,
    (position, age, cost): (u64, Nanos, Cost),
) -> bool {
    let (words, latest) = (&mut *counter.words, *counter.updated_at);
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            sliding_window::refund_at(rule, words, latest, at.now, (position, cost))
        }
        Algorithm::SlidingLog(_) => log::refund_at(words, log::Locator::Instant(position), cost),
        Algorithm::Concurrency(_) => log::refund_at(words, log::Locator::Number(position), cost),
        Algorithm::FixedWindow(rule) => {
            let (before, now) = (at.unix(latest), at.unix(at.now));
            let usage = fixed_window::FixedUsage::at(rule, words, before, now);
            fixed_window::refund_at(words, &usage, position, cost)
        }
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            refund_bucket(rule, counter, at.now, |words, usage, now| {
                bucket::refund_at(words, usage, now, (position, age, cost))
            })
        }
    }
}

/// Refunds a charge whose position is unknown, from the oldest counts and down to zero. A bucket uses the charge's
/// `age` instead. Returns whether the state changed. Permits are unaffected: they are released by number.
pub(crate) fn refund_without_position(
    rule: &Rule,
    counter: CounterMut<'_>,
    at: ClockReading,
    (cost, age): (Cost, Nanos),
) -> bool {
    let (words, latest) = (&mut *counter.words, *counter.updated_at);
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => sliding_window::refund(rule, words, latest, at.now, cost),
        Algorithm::SlidingLog(rule) => log::refund(words, rule.window, (latest, at.now), cost),
        Algorithm::Concurrency(_) => false,
        Algorithm::FixedWindow(rule) => {
            let (before, now) = (at.unix(latest), at.unix(at.now));
            let usage = fixed_window::FixedUsage::at(rule, words, before, now);
            fixed_window::refund(words, &usage, cost)
        }
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            refund_bucket(rule, counter, at.now, |words, usage, now| {
                bucket::refund(words, usage, now, (cost, age))
            })
        }
    }
}

fn refund_bucket(
    rule: &Rule,
    counter: CounterMut<'_>,
    now: Nanos,
    refund: impl FnOnce(&mut [u64], &BucketUsage, Nanos) -> bool,
) -> bool {
    let (usage, now) = usage_for_adjustment(rule, counter.view(), now, 0);
    let changed = refund(counter.words, &usage, now);
    if changed {
        *counter.updated_at = now.max(*counter.updated_at);
    }
    changed
}

/// How long a leaky bucket delays an admitted request: until the backlog before it has drained.
fn delay(rule: &Rule, before: &CounterUsage<'_>, outcome: Outcome, pending: Cost) -> Nanos {
    match (&rule.algorithm, before) {
        (Algorithm::LeakyBucket(_), CounterUsage::Bucket(bucket)) if outcome == Outcome::Allow => {
            bucket.backlog(pending)
        }
        _ => Nanos::ZERO,
    }
}

/// The usage to which a bucket's refund or extra charge of `units` applies, and the time at which to record it.
///
/// The time is backdated as in [`charge`], which depends on the caller's tier, `rule`. The usage is read with the
/// bucket's stored parameters, so that an outdated `rule` does not replace them.
fn usage_for_adjustment(
    rule: &Rule,
    counter: CounterRef<'_>,
    now: Nanos,
    units: u64,
) -> (BucketUsage, Nanos) {
    let params = bucket_params(rule);
    let backdated = bucket_usage(params, counter, now).backdated(now, units);
    let recorded_at = backdated.map_or(now, |(_, at)| at);
    let stored_params = params.as_stored(counter.words, counter.recorded_capacity);
    let usage = bucket_usage(stored_params, counter, recorded_at);
    (usage, recorded_at)
}

fn bucket_usage(params: BucketParams, counter: CounterRef<'_>, now: Nanos) -> BucketUsage {
    let last_charge = (counter.recorded_capacity, counter.updated_at);
    BucketUsage::at(params, counter.words, last_charge, now)
}

const fn bucket_params(rule: &Rule) -> BucketParams {
    BucketParams {
        limit: rule.algorithm.units_per_window(),
        window: rule.window(),
        capacity: rule.capacity(),
        ceiling: rule.ceiling,
    }
}
