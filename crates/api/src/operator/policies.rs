//! The body of `GET /v1/policies`: the limits that a node has loaded, with their rules in words.

use ipnet::IpNet;
use serde::Serialize;
use tollgate_limit::{
    Algorithm, Alignment, Attributes, CostSource, Counted, FairShare, Limit, Nanos, Policy, Rule,
    TierNumber,
};
use utoipa::ToSchema;

use super::limit_changes::LimitOutline;
use crate::duration;

/// The limits that the responding node has loaded. Credentials in conditions and tiers are masked.
#[derive(Serialize, ToSchema)]
#[schema(as = Policies)]
pub(crate) struct PoliciesBody<'a> {
    /// By policy, and then in the order of the file.
    limits: Vec<LimitBody<'a>>,
    /// Whether this node has rejected a policy file whose limits are therefore not listed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_policy_files: bool,
    /// The node's `http.trusted_proxies`. Only with `?networks`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    trusted_proxies: Vec<String>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = LoadedLimit)]
struct LimitBody<'a> {
    policy: &'a str,
    name: &'a str,
    /// The attributes that it counts by.
    key: &'a [String],
    /// For each name in `key`, the attributes of which the first that is present counts. Only if one has alternatives.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    key_alternatives: Option<Vec<Vec<String>>>,
    /// The attributes that identify a tenant, if tenants share it fairly.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    fair_by: Option<&'a [String]>,
    /// Its `match`, `except` and `absent` settings, for people.
    conditions: &'a [String],
    /// Whether a check that meets the conditions is exempt from the whole policy.
    exempts: bool,
    /// With tiers, the rule of the default tier, or of another if that is unlimited. `null` if nothing is limited.
    #[schema(required = true)]
    rule: Option<RuleBody>,
    /// The attribute that selects a tier.
    #[schema(required = true)]
    tier_attribute: Option<&'a str>,
    /// The default tier comes last.
    tiers: Vec<TierBody<'a>>,
    outline: LimitOutline,
    /// The networks that it exempts. Only with `?networks`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    exempt_networks: Vec<String>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = LoadedTier)]
struct TierBody<'a> {
    /// `null` for the default tier.
    #[schema(required = true)]
    value: Option<&'a str>,
    /// `null` if the tier is unlimited.
    #[schema(required = true)]
    limit: Option<u64>,
}

/// What a limit allows.
#[derive(Serialize, ToSchema)]
#[schema(as = Rule)]
pub(crate) struct RuleBody {
    limit: u64,
    /// The words that follow the number, such as `per minute` or `tokens per 10s, burst 500`.
    text: String,
    /// `text` without `costs` and `statuses`.
    summary: String,
    /// Such as `by method: POST 5; otherwise 1`, if an attribute selects the cost.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    costs: Option<String>,
    /// Such as `401, or 200 if path = /login`, if the limit counts responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    statuses: Option<String>,
    algorithm: &'static str,
    shadow: bool,
}

impl<'a> PoliciesBody<'a> {
    /// Lists networks only if `trusted_proxies` is given.
    pub(crate) fn new(
        policies: impl Iterator<Item = (&'a str, &'a Policy)>,
        trusted_proxies: Option<&[IpNet]>,
    ) -> Self {
        let limits = policies.flat_map(|(_, policy)| policy.limits());
        let mut limits: Vec<_> = limits
            .map(|it| LimitBody::new(it, trusted_proxies.is_some()))
            .collect();
        limits.sort_by_key(|it| it.policy);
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

impl<'a> LimitBody<'a> {
    fn new(limit: &'a Limit, lists_networks: bool) -> Self {
        let description = limit.description();
        let exempt = description
            .exempt_networks
            .iter()
            .filter(|_| lists_networks);
        let default_rule = limit.rule_of(&Attributes::new());
        let listed = description.tiers.iter().map(|(value, number)| TierBody {
            value: Some(value),
            limit: match *number {
                TierNumber::Units(units) => Some(units),
                TierNumber::Unlimited => None,
            },
        });
        let default = limit.tier_attribute().map(|_| TierBody {
            value: None,
            limit: default_rule.as_ref().map(number_of),
        });
        Self {
            policy: limit.policy(),
            name: limit.name(),
            key: limit.key(),
            key_alternatives: limit
                .key_parts()
                .any(|part| part.len() > 1)
                .then(|| limit.key_parts().map(<[String]>::to_vec).collect()),
            fair_by: limit.fair_share().map(FairShare::names),
            conditions: &description.conditions,
            exempts: limit.exempts(),
            rule: limit
                .representative_rule()
                .map(|rule| RuleBody::new(limit, rule)),
            tier_attribute: limit.tier_attribute(),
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
            algorithm: rule.algorithm.name(),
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
