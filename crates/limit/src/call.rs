//! The kinds of call that select and decide limits.

/// What a request does to its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Charges or reads them. It skips concurrency limits, because the caller would never release their permits.
    Check,
    /// A check that also takes permits from concurrency limits.
    Acquire,
    /// Charges an estimate, which the caller corrects later. An estimate of zero needs room for one unit.
    Reserve,
    /// Subtracts the cost from their counters. A block does not prevent that.
    Refund,
    /// Charges a response with this status to the limits that count it.
    Report(u16),
    /// An internal check that marks a receipt as used.
    ///
    /// A claim never fails over, because a slow owner and its standby would each accept one use. Each receipt has a key
    /// of its own, so a claim is not worth caching or sampling.
    Claim,
}

impl Call {
    /// Whether the call asks to admit an application's request.
    #[inline]
    #[must_use]
    pub const fn asks_admission(self) -> bool {
        matches!(self, Self::Check | Self::Acquire | Self::Reserve)
    }
}
