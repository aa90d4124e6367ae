//! The metrics of Envoy's rules.

use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;

use super::rule_set::{Hits, Outcome, RuleSet};
use crate::metrics::{Family, RuleMetrics};

impl RuleMetrics for RuleSet {
    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Envoy descriptors, by `domain`, `rule` and `outcome`";
        let mut family = Family::counter(encoder, "tollgate_envoy_descriptors", help)?;
        for (domain, rule, metrics) in self.metrics() {
            for (outcome, label) in Outcome::LABELS {
                family.value(
                    &[("domain", domain), ("rule", rule), ("outcome", label)],
                    metrics.descriptors(outcome),
                )?;
            }
        }
        for (kind, name, help) in Hits::METRICS {
            let mut family = Family::counter(encoder, name, help)?;
            for (domain, rule, metrics) in self.metrics() {
                family.value(&[("domain", domain), ("rule", rule)], metrics.hits(kind))?;
            }
        }
        Ok(())
    }
}
