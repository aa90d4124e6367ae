//! The body of `GET /v1/policies`: the limits that a node has loaded, with their rules in words.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tollgate_limit::{
    Algorithm, Alignment, Attributes, CostSource, Counted, Limit, Nanos, Policy, Rule, TierNumber,
};
use utoipa::ToSchema;

use super::limit_changes::LimitOutline;
use crate::duration;

/// The limits that the responding node has loaded. Credentials in conditions and tiers are masked.
#[derive(Debug, Default, Deserialize, Serialize, ToSchema)]
#[schema(as = Policies)]
pub struct PoliciesBody {
    /// By policy, and then in the order of the file.
    pub limits: Vec<LoadedLimitBody>,
    /// Whether this node has rejected a policy file whose limits are therefore not listed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_policy_files: bool,
    /// The node's `http.trusted_proxies`. Only with `?networks`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_proxies: Vec<String>,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = LoadedLimit)]
pub struct LoadedLimitBody {
    pub policy: String,
    pub name: String,
    /// The attributes that it counts by.
    pub key: Vec<String>,
    /// For each name in `key`, the attributes of which the first that is present counts. Only if one has alternatives.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub key_alternatives: Option<Vec<Vec<String>>>,
    /// The attributes that identify a tenant, if tenants share it fairly.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub fair_by: Option<Vec<String>>,
    /// Its `match`, `except` and `absent` settings, for people.
    pub conditions: Vec<String>,
    /// Whether a check that meets the conditions is exempt from the whole policy.
    pub exempts: bool,
    /// With tiers, the rule of the default tier, or of another if that is unlimited. `null` if nothing is limited.
    #[schema(required = true)]
    pub rule: Option<RuleBody>,
    /// The attribute that selects a tier.
    #[schema(required = true)]
    pub tier_attribute: Option<String>,
    /// The default tier comes last.
    pub tiers: Vec<LoadedTierBody>,
    pub outline: LimitOutline,
    /// The networks that it exempts. Only with `?networks`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exempt_networks: Vec<String>,
}

#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = LoadedTier)]
pub struct LoadedTierBody {
    /// `null` for the default tier.
    #[schema(required = true)]
    pub value: Option<String>,
    /// `null` if the tier is unlimited.
    #[schema(required = true)]
    pub limit: Option<u64>,
}

/// What a limit allows.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Rule)]
pub struct RuleBody {
    pub limit: u64,
    /// The words that follow the number, such as `per minute` or `tokens per 10s, burst 500`.
    pub text: String,
    /// `text` without `costs` and `statuses`.
    pub summary: String,
    /// Such as `by method: POST 5; otherwise 1`, if an attribute selects the cost.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub costs: Option<String>,
    /// Such as `401, or 200 if path = /login`, if the limit counts responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub statuses: Option<String>,
    pub algorithm: String,
    pub shadow: bool,
}

impl PoliciesBody {
    /// Lists networks only if `trusted_proxies` is given.
    pub(crate) fn new<'a>(
        policies: impl Iterator<Item = (&'a str, &'a Policy)>,
        trusted_proxies: Option<&[IpNet]>,
    ) -> Self {
        let limits = policies.flat_map(|(_, policy)| policy.limits());
        let mut limits: Vec<_> = limits
            .map(|it| LoadedLimitBody::new(it, trusted_proxies.is_some()))
            .collect();
        limits.sort_by(|a, b| a.policy.cmp(&b.policy));
        Self {
            limits,
            lacks_policy_files: false,
            trusted_proxies: trusted_proxies
                .into_iter()
                .flatten()
                .map(IpNet::to_string)
                .collect(),
        }
    }
}

impl LoadedLimitBody {
    /// For each part of the key, the attributes that can supply its value.
    pub fn key_parts(&self) -> impl Iterator<Item = &[String]> {
        let alternatives = self.key_alternatives.as_deref().unwrap_or_default();
        let plain = self.key.chunks(1).skip(alternatives.len());
        alternatives.iter().map(Vec::as_slice).chain(plain)
    }

    fn new(limit: &Limit, lists_networks: bool) -> Self {
        let description = limit.description();
        let exempt = description
            .exempt_networks
            .iter()
            .filter(|_| lists_networks);
        let default_rule = limit.rule_of(&Attributes::new());
        let listed = description
            .tiers
            .iter()
            .map(|(value, number)| LoadedTierBody {
                value: Some(value.clone()),
                limit: match *number {
                    TierNumber::Units(units) => Some(units),
                    TierNumber::Unlimited => None,
                },
            });
        let default = limit.tier_attribute().map(|_| LoadedTierBody {
            value: None,
            limit: default_rule.as_ref().map(number_of),
        });
        Self {
            policy: limit.policy().to_owned(),
            name: limit.name().to_owned(),
            key: limit.key().to_vec(),
            key_alternatives: limit
                .key_parts()
                .any(|part| part.len() > 1)
                .then(|| limit.key_parts().map(<[String]>::to_vec).collect()),
            fair_by: limit.fair_share().map(|share| share.names().to_vec()),
            conditions: description.conditions.clone(),
            exempts: limit.exempts(),
            rule: limit
                .representative_rule()
                .map(|rule| RuleBody::new(limit, rule)),
            tier_attribute: limit.tier_attribute().map(str::to_owned),
            tiers: listed.chain(default).collect(),
            outline: LimitOutline::new(limit),
            exempt_networks: exempt
                .flat_map(|list| list.iter())
                .map(IpNet::to_string)
                .collect(),
        }
    }
}

impl RuleBody {
    pub(crate) fn new(limit: &Limit, rule: &Rule) -> Self {
        let unit = match (limit.counted(), limit.cost_source()) {
            (Counted::Failures, _) => "failures ".to_owned(),
            (Counted::Requests, CostSource::Attribute(name)) => {
                match (limit.cost_attributes().next(), &limit.description().costs) {
                    (Some(_), _) => format!("{name} "),
                    (None, Some(costs)) => format!("units ({costs}) "),
                    (None, None) => format!("units ({name} for each check) "),
                }
            }
            (Counted::Requests, CostSource::Request) => match &limit.description().statuses {
                Some(statuses) => format!("responses ({statuses}) "),
                None => String::new(),
            },
        };
        let ban = rule.ban.map(|it| duration::render(it.length));
        let ban = ban.map_or_else(String::new, |it| format!(", then a ban of {it}"));
        let mut terms = vec![format!("{}{ban}", period_of(rule))];
        terms.extend(limit.tolerance().map(|share| format!("tolerance {share}")));
        terms.extend(limit.description().set_aside.clone());
        let rest = format!("{}{}", terms.join(", "), sharing_of(limit));
        let (costs, statuses) = (&limit.description().costs, &limit.description().statuses);
        let noun = match unit.split_once('(') {
            Some((noun, _)) if costs.is_some() || statuses.is_some() => noun,
            _ => &unit,
        };
        Self {
            limit: number_of(rule),
            text: format!("{unit}{rest}"),
            summary: format!("{noun}{rest}"),
            costs: costs.clone(),
            statuses: statuses.clone(),
            algorithm: rule.algorithm.name().to_owned(),
            shadow: !rule.is_enforced(),
        }
    }
}

/// The `limit` setting of a rule, which for a bucket is its rate and not its capacity.
pub(super) const fn number_of(rule: &Rule) -> u64 {
    match rule.algorithm {
        Algorithm::TokenBucket(it) => it.limit,
        Algorithm::LeakyBucket(it) => it.limit,
        Algorithm::SlidingWindow(_)
        | Algorithm::SlidingLog(_)
        | Algorithm::FixedWindow(_)
        | Algorithm::Concurrency(_) => rule.capacity(),
    }
}

fn period_of(rule: &Rule) -> String {
    let per = per_window(rule.window().span());
    match rule.algorithm {
        Algorithm::FixedWindow(it) => match it.alignment {
            Alignment::Calendar(unit, zone) => {
                format!("per calendar {} ({})", unit.name(), zone.name())
            }
            Alignment::Epoch(_) => per,
        },
        Algorithm::TokenBucket(it) if it.burst != it.limit => format!("{per}, burst {}", it.burst),
        Algorithm::LeakyBucket(it) => format!("{per}, queue {}", it.queue),
        Algorithm::Concurrency(_) => "at once".to_owned(),
        Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_) | Algorithm::TokenBucket(_) => per,
    }
}

fn sharing_of(limit: &Limit) -> String {
    let Some(share) = limit.fair_share() else {
        return String::new();
    };
    let weights = share
        .weight_attribute()
        .map(|name| format!(", weighted by {name}"));
    format!(
        ", shared fairly by {}{}",
        share.names().join(" and "),
        weights.unwrap_or_default()
    )
}

fn per_window(window: Nanos) -> String {
    let text = duration::render(window);
    let name = match text.as_str() {
        "1s" => "second",
        "1m" => "minute",
        "1h" => "hour",
        "1d" => "day",
        "1w" => "week",
        other => other,
    };
    format!("per {name}")
}
