//! The names of the algorithms, and the fields that each accepts.
//!
//! The parsers of policy files and of inline limits (defined in a request) share this table, but not their errors.

/// An algorithm without its parameters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum AlgorithmKind {
    /// `sliding-window`, the default.
    #[default]
    SlidingWindow,
    /// `sliding-log`.
    SlidingLog,
    /// `fixed-window`, aligned to the epoch or to a calendar.
    FixedWindow,
    /// `token-bucket`.
    TokenBucket,
    /// `leaky-bucket`.
    LeakyBucket,
    /// `concurrency`.
    Concurrency,
}

impl AlgorithmKind {
    /// All kinds, in the order in which messages list them.
    pub const ALL: &[Self] = &[
        Self::SlidingWindow,
        Self::SlidingLog,
        Self::FixedWindow,
        Self::TokenBucket,
        Self::LeakyBucket,
        Self::Concurrency,
    ];

    /// Every field that depends on the algorithm, in the order in which misplaced ones are reported.
    pub const ALL_FIELDS: &[&str] = &[
        "window",
        "calendar",
        "time_zone",
        "slices",
        "hard",
        "burst",
        "queue",
        "ttl",
    ];

    /// The kind with this name, if any.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Its name in policy files, requests and responses. The name is also hashed into keys.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::SlidingWindow => "sliding-window",
            Self::SlidingLog => "sliding-log",
            Self::FixedWindow => "fixed-window",
            Self::TokenBucket => "token-bucket",
            Self::LeakyBucket => "leaky-bucket",
            Self::Concurrency => "concurrency",
        }
    }

    /// The fields that it accepts besides those of every limit, such as `name` and `limit`.
    #[must_use]
    pub const fn fields(self) -> &'static [&'static str] {
        match self {
            Self::SlidingWindow => &["window", "slices", "hard"],
            Self::SlidingLog => &["window"],
            Self::FixedWindow => &["window", "calendar", "time_zone"],
            Self::TokenBucket => &["window", "burst"],
            Self::LeakyBucket => &["window", "queue"],
            Self::Concurrency => &["ttl"],
        }
    }

    /// Whether `field` is one of its [`fields`](Self::fields).
    #[must_use]
    pub fn accepts(self, field: &str) -> bool {
        self.fields().contains(&field)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::AlgorithmKind;

    /// A field that is missing from the list would be ignored on the algorithms that do not accept it.
    #[test]
    fn all_fields_lists_the_fields_of_every_kind() {
        let accepted = AlgorithmKind::ALL.iter().flat_map(|kind| kind.fields());
        let listed: BTreeSet<_> = AlgorithmKind::ALL_FIELDS.iter().collect();
        assert_eq!(accepted.collect::<BTreeSet<_>>(), listed);
    }
}
