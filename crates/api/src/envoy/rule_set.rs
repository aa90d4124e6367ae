//! The active configuration, with the metrics of each rule. Every label comes from the configuration.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use tollgate_envoy::{Config, Domain};

const OVERRIDE: &str = "(override)";
const UNMATCHED: &str = "(unmatched)";

#[derive(Debug, Default)]
pub(crate) struct RuleSet {
    pub(super) domains: BTreeMap<Box<[u8]>, DomainRules>,
    pub(super) unknown_domain: Arc<RuleMetrics>,
}

#[derive(Debug)]
pub(super) struct DomainRules {
    pub(super) tree: Domain,
    /// In the order of [`Domain::rules`].
    pub(super) by_rule: Vec<Arc<RuleMetrics>>,
    pub(super) overridden: Arc<RuleMetrics>,
    pub(super) unmatched: Arc<RuleMetrics>,
    /// All of the above. Rules whose paths read the same share an entry.
    by_label: BTreeMap<String, Arc<RuleMetrics>>,
}

impl RuleSet {
    /// Rules that are also in `previous` keep their metrics.
    pub(super) fn new(config: Config, previous: &Self) -> Self {
        let domains = config.into_domains().map(|tree| {
            let name: Box<[u8]> = tree.name().as_bytes().into();
            let rules = DomainRules::new(tree, previous.domains.get(&name));
            (name, rules)
        });
        Self {
            domains: domains.collect(),
            unknown_domain: Arc::clone(&previous.unknown_domain),
        }
    }

    /// The domain, path and metrics of every rule that a request has reached.
    pub(crate) fn metrics(&self) -> impl Iterator<Item = (&str, &str, &RuleMetrics)> {
        let configured = self.domains.values().flat_map(|domain| {
            domain
                .by_label
                .iter()
                .map(|(label, metrics)| (domain.tree.name(), label.as_str(), &**metrics))
        });
        configured
            .chain([("", UNMATCHED, &*self.unknown_domain)])
            .filter(|(_, _, metrics)| {
                metrics
                    .descriptors
                    .iter()
                    .any(|count| count.load(Relaxed) > 0)
            })
    }
}

impl DomainRules {
    fn new(tree: Domain, previous: Option<&Self>) -> Self {
        let mut by_label = BTreeMap::new();
        let mut metrics = |label: &str| {
            let inherited = previous.and_then(|previous| previous.by_label.get(label));
            Arc::clone(
                by_label
                    .entry(label.to_owned())
                    .or_insert_with(|| inherited.cloned().unwrap_or_default()),
            )
        };
        Self {
            by_rule: tree
                .rules()
                .iter()
                .map(|rule| metrics(&rule.path))
                .collect(),
            overridden: metrics(OVERRIDE),
            unmatched: metrics(UNMATCHED),
            tree,
            by_label,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct RuleMetrics {
    descriptors: [AtomicU64; Outcome::LABELS.len()],
    hits: [AtomicU64; Hits::METRICS.len()],
}

impl RuleMetrics {
    pub(super) fn add_hits(&self, kind: Hits, hits: u64) {
        if hits > 0 {
            self.hits[kind as usize].fetch_add(hits, Relaxed);
        }
    }

    pub(crate) fn hits(&self, kind: Hits) -> u64 {
        self.hits[kind as usize].load(Relaxed)
    }

    pub(super) fn record(&self, outcome: Outcome) {
        self.descriptors[outcome as usize].fetch_add(1, Relaxed);
    }

    pub(crate) fn descriptors(&self, outcome: Outcome) -> u64 {
        self.descriptors[outcome as usize].load(Relaxed)
    }
}

/// What happened to a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    WithinLimit,
    OverLimit,
    /// Over the limit of a rule in shadow mode.
    Shadowed,
    NotCounted,
}

impl Outcome {
    pub(crate) const LABELS: [(Self, &str); 4] = [
        (Self::WithinLimit, "within_limit"),
        (Self::OverLimit, "over_limit"),
        (Self::Shadowed, "shadow_mode"),
        (Self::NotCounted, "not_counted"),
    ];
}

/// A count of hits, that is, units of cost. The kinds overlap as ratelimit's statistics do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hits {
    Total,
    WithinLimit,
    NearLimit,
    OverLimit,
    Shadowed,
    Refunded,
}

impl Hits {
    /// The name and help text of each kind's metric.
    pub(crate) const METRICS: [(Self, &str, &str); 6] = [
        (
            Self::Total,
            "tollgate_envoy_hits",
            "Hits that Envoy descriptors asked for, by `domain` and `rule`, like all metrics of \
             hits",
        ),
        (
            Self::WithinLimit,
            "tollgate_envoy_within_limit_hits",
            "Hits of descriptors that stayed within their limit",
        ),
        (
            Self::NearLimit,
            "tollgate_envoy_near_limit_hits",
            "Hits between `envoy.near_limit_ratio` of the limit and the limit",
        ),
        (
            Self::OverLimit,
            "tollgate_envoy_over_limit_hits",
            "Hits beyond the limit, including those of rules in shadow mode",
        ),
        (
            Self::Shadowed,
            "tollgate_envoy_shadow_mode_hits",
            "Hits beyond the limit of a rule in shadow mode",
        ),
        (
            Self::Refunded,
            "tollgate_envoy_refunded_hits",
            "Negative hits that Envoy descriptors asked for",
        ),
    ];
}
