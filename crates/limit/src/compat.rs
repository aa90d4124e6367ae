//! Released items that the program does not use: wrappers, and former names that lead to the current ones.
//!
//! An enum is re-exported, because its variants cannot be imported through a type alias.

mod check;

pub use self::check::{
    AppliedLimit, AppliedLimits, Checked, Decision, FixedVerdict, LimitDecision,
};
use crate::*;

/// The former name of [`WriterId`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `WriterId`")]
pub type Writer = WriterId;
/// The former name of [`AppliedLimit`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `AppliedLimit`")]
pub type Applied = AppliedLimit;
/// The former name of [`CounterSelection`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `CounterSelection`")]
pub type Application = CounterSelection;
/// The former name of [`ActualCosts`].
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `ActualCosts`")]
pub type Settling = ActualCosts;

#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `CallKind`")]
pub use crate::CallKind as Call;
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `CounterKind`")]
pub use crate::CounterKind as Counter;
#[cfg_attr(not(released_api), doc(hidden))]
#[deprecated(since = "0.3.0", note = "renamed to `MergeOutcome`")]
pub use crate::MergeOutcome as Merged;

impl Algorithm {
    /// The former name of [`Self::refill_time`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `refill_time`")]
    pub fn refill(&self) -> Nanos {
        self.refill_time()
    }
}

impl Limit {
    /// The former name of [`Self::representative_rule`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `representative_rule`")]
    pub fn usual_rule(&self) -> Option<&Rule> {
        self.representative_rule()
    }
}

impl Policy {
    /// The former name of [`Self::attribute_rules`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `attribute_rules`")]
    pub fn rules(&self) -> &AttributeRules {
        self.attribute_rules()
    }
}

impl Receipt {
    /// The former name of [`Self::lifetime`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `lifetime`")]
    pub fn life(&self) -> Nanos {
        self.lifetime()
    }
}

impl Rule {
    /// The former name of [`Self::enforce_overdraft`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `enforce_overdraft`")]
    pub fn for_caller(&self, cost: Cost, verdict: Verdict) -> Verdict {
        self.enforce_overdraft(cost, verdict)
    }
}

impl SlotSet {
    /// The former name of [`Self::from_fn`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `from_fn`")]
    pub fn which(is_in: impl Fn(SlotId) -> bool) -> Self {
        Self::from_fn(is_in)
    }

    /// The former name of [`Self::intersection`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `intersection`")]
    pub fn common(&self, other: &Self) -> Self {
        self.intersection(other)
    }

    /// The former name of [`Self::shard_bits`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `shard_bits`")]
    pub fn of_shard(&self, shard: usize) -> u64 {
        self.shard_bits(shard)
    }
}

impl Store {
    /// Decides all limits of one check atomically, and appends one verdict for each ask, in order.
    ///
    /// If an enforced limit refuses, nothing is charged, and the other verdicts report the usage without this check. A
    /// shadow (unenforced) limit that refuses skips only its own charge. The costs of asks for the same counter add up.
    /// Allocates only for checks of more than four limits.
    pub fn decide_all(&self, now: Nanos, asks: &[Ask], mode: Mode, out: &mut impl Extend<Verdict>) {
        self.decide_group(now, asks, &[], mode, Slots::Any, out);
    }

    /// Like [`decide`](Self::decide), but does nothing and returns `None` if the slot is closed.
    pub fn decide_if_open(&self, now: Nanos, ask: &Ask, mode: Mode) -> Option<Verdict> {
        self.decide_one(now, ask, None, mode, Slots::Open)
    }

    /// Like [`decide_all`](Self::decide_all), but does nothing and returns false if the slot of any ask is closed.
    pub fn decide_all_if_open(
        &self,
        now: Nanos,
        asks: &[Ask],
        mode: Mode,
        out: &mut impl Extend<Verdict>,
    ) -> bool {
        self.decide_group(now, asks, &[], mode, Slots::Open, out)
    }

    /// The former name of [`Self::adjust`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `adjust`")]
    pub fn amend(&self, now: Nanos, ask: &Ask, change: Change) -> bool {
        self.adjust(now, ask, change)
    }

    /// The former name of [`Self::set_baseline`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `set_baseline`")]
    pub fn seed(&self, now: Nanos, key: KeyHash, rule: &Rule, used: u64) {
        self.set_baseline(now, key, rule, used);
    }

    /// The former name of [`Self::adjust_if_open`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `adjust_if_open`")]
    pub fn try_amend(&self, now: Nanos, ask: &Ask, change: Change) -> bool {
        self.adjust_if_open(now, ask, change)
    }

    /// The former name of [`Self::decide_if_open`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `decide_if_open`")]
    pub fn try_decide(&self, now: Nanos, ask: &Ask, mode: Mode) -> Option<Verdict> {
        self.decide_if_open(now, ask, mode)
    }

    /// The former name of [`Self::decide_all_if_open`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `decide_all_if_open`")]
    pub fn try_decide_all(
        &self,
        now: Nanos,
        asks: &[Ask],
        mode: Mode,
        out: &mut impl Extend<Verdict>,
    ) -> bool {
        self.decide_all_if_open(now, asks, mode, out)
    }

    /// The former name of [`Self::open_subset`].
    #[must_use]
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `open_subset`")]
    pub fn opened(&self, slots: &SlotSet) -> SlotSet {
        self.open_subset(slots)
    }

    /// The former name of [`Self::drain_local_series`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `drain_local_series`")]
    pub fn withdraw(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        self.drain_local_series(now, slots, out);
    }

    /// The former name of [`Self::export_local`].
    #[cfg_attr(not(released_api), doc(hidden))]
    #[deprecated(since = "0.3.0", note = "renamed to `export_local`")]
    pub fn export_own(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        self.export_local(now, slots, out);
    }
}
