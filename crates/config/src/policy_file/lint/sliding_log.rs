//! Notes a long sliding log, whose every change is saved and replicated whole.

use tollgate_limit::{AlgorithmKind, TierNumber};

use super::Finding;
use crate::policy_file::{limit::RawLimit, raw_amount::RawNumber};

/// A full log of this length writes about ten times as much as a sliding window.
const LONG_LOG: u64 = 300;

pub(super) fn note(limit: &RawLimit) -> Option<Finding> {
    if limit.algorithm.as_ref()?.get_ref() != AlgorithmKind::SlidingLog.name() {
        return None;
    }
    let entries = match limit.limit.as_ref()?.get_ref() {
        RawNumber::One(number) => *number,
        RawNumber::From(source) => *source.max.get_ref(),
        RawNumber::By(tiers) => {
            let tiers = tiers.values.values().chain([&tiers.default]);
            let limited = tiers.filter_map(|tier| match tier.get_ref().0 {
                TierNumber::Units(number) => Some(number),
                TierNumber::Unlimited => None,
            });
            limited.max()?
        }
    };
    (entries > LONG_LOG).then(|| {
        Finding::Note(format!(
            "each check replicates and saves a key's whole log, of up to {entries} entries; the \
             default algorithm also never exceeds its limit, at a fixed cost"
        ))
    })
}
