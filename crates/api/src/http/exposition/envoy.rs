//! The metrics of Envoy's rate limit service.

use std::fmt;

use prometheus_client::encoding::DescriptorEncoder;

use super::Family;
use crate::envoy::{Outcome, RuleSet};

pub(super) fn encode(rules: &RuleSet, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let help = "Envoy descriptors, by domain, configured rule and outcome";
    let mut family = Family::counter(encoder, "tollgate_envoy_descriptors", help)?;
    for (domain, rule, metrics) in rules.metrics() {
        for (outcome, label) in Outcome::LABELS {
            family.value(
                &[("domain", domain), ("rule", rule), ("outcome", label)],
                metrics.descriptors(outcome),
            )?;
        }
    }
    Ok(())
}
