//! `GET /v1/keys` and `DELETE /v1/keys`: read or reset one counter of a policy, an inline limit or an Envoy domain.

use std::sync::Arc;

use axum::{
    Extension,
    extract::{Query, State},
    response::Response,
};
use bytes::BytesMut;
use http::{StatusCode, Uri};
use serde_json::Value;
use tollgate_limit::{
    Attributes, DEFAULT_POLICY, Limit, LimitCheck, Nanos, NodeId, Outcome, Reason, is_mask,
    is_masked_query,
};

use super::{admin::no_content, envoy::DescriptorQuery};
use crate::{
    IdentifiedCounter,
    fault::Fault,
    http::{
        Shared,
        audit::{self, Action, Change},
        auth::Caller,
        request::check::CheckBody,
        response::{
            JSON,
            decision::write_limit_members,
            problem::{Problem, boxed},
            respond, to_json,
        },
        scope::Scope,
    },
    limiter::Limiter,
    operator::{
        CounterError, CounterQuery, CounterView, Operator,
        json::CounterBody,
        usage::{Customer, Ruling, UsageError},
    },
};

const PARAMETERS: &str = "`policy`, `limit` and `attr.<name>`, each at most once";
const INLINE: &str =
    "a check's `limit` object, such as {\"name\": \"login\", \"limit\": 5, \"window\": \"1m\"}";

/// The parameters of a query that has `attr.<name>` ones and `N` others.
pub(super) struct AttributeQuery<const N: usize> {
    pub(super) named: [Option<String>; N],
    pub(super) attributes: Vec<(String, String)>,
}

/// The counter that a request names.
enum Target {
    Descriptor(DescriptorQuery),
    /// The node computes the key from the query.
    Configured(CounterQuery),
    /// A counter of an inline limit, or one that a masked key stands for.
    Identified(IdentifiedCounter),
}

/// `GET /v1/keys`.
pub(super) async fn read<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    let read = async {
        let target = target(&shared, caller.scope(), &uri).await?;
        let is_descriptor = matches!(target, Target::Descriptor(_));
        let (policy, view) = target.read(&shared).await?;
        let mut view =
            view.map_err(|it| Problem::of_counter(it, &policy, &shared.limiter.policies()))?;
        let query = pairs(&uri)?;
        let mut ruling = None;
        if !is_descriptor {
            ruling = apply_ruling(&shared, &mut view.state, &query);
        }
        Ok(counter_response(&policy, &view, &query, ruling.as_ref()))
    };
    read.await
        .unwrap_or_else(|problem: Problem| boxed(problem.into_response()))
}

/// `DELETE /v1/keys`, with the same query. Responds once the owner has reset the counter.
pub(super) async fn reset<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    let reset = async {
        let target = target(&shared, caller.scope(), &uri).await?;
        target.refuse_tenant(&shared, &pairs(&uri)?)?;
        let (policy, before) = target.read(&shared).await?;
        let before = before.ok().map(|it| it.state);
        let old = before
            .as_ref()
            .map_or_else(|| audit::UNKNOWN.to_owned(), usage_text);
        let mut change = Change::new(Action::ResetCounter, old, 0);
        change.policy = Some(policy.clone());
        change.is_envoy = matches!(target, Target::Descriptor(_));
        (change.limit, change.attributes) = target
            .describe(&shared, &pairs(&uri)?, before.as_ref())
            .unzip();
        let reset = match target {
            Target::Descriptor(query) => {
                query
                    .apply(&shared, |limiter, it| limiter.reset_counter(it))?
                    .await
            }
            Target::Configured(query) => shared.operator.reset(query).await,
            Target::Identified(counter) => shared.operator.reset_identified(counter).await,
        };
        if matches!(reset, Ok(()) | Err(CounterError::Unreachable)) {
            // The owner may have applied a request that timed out.
            if reset.is_err() {
                audit::UNKNOWN.clone_into(&mut change.new);
            }
            audit::record(&*shared.operator, &caller, &change);
        }
        let is_restoring = || {
            shared
                .operator
                .persistence()
                .is_some_and(|it| it.incomplete)
        };
        if reset == Err(CounterError::Unreachable) && is_restoring() {
            let cause =
                "saved counters are still being restored and could undo the reset; retry later";
            return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, cause));
        }
        reset.map_err(|it| Problem::of_counter(it, &policy, &shared.limiter.policies()))
    };
    no_content(reset.await)
}

fn usage_text(state: &LimitCheck) -> String {
    match state.verdict.outcome == Outcome::Refuse(Reason::Banned) {
        true => format!("{}, banned", state.verdict.used),
        false => state.verdict.used.to_string(),
    }
}

impl Target {
    /// Returns the name of the policy or domain, and the counter.
    async fn read<L, O: Operator>(
        &self,
        shared: &Shared<L, O>,
    ) -> Result<(String, Result<CounterView, CounterError>), Problem> {
        Ok(match self {
            Self::Descriptor(query) => {
                let reading = query.apply(shared, |limiter, it| limiter.read_counter(it))?;
                (query.domain(), reading.await)
            }
            Self::Configured(query) => (
                query.policy.clone(),
                shared.operator.counter(query.clone()).await,
            ),
            Self::Identified(counter) => (
                counter.limit.policy().to_owned(),
                shared.operator.read_identified(counter.clone()).await,
            ),
        })
    }

    /// Fails if the query names a tenant of a shared bucket, because a reset would affect the other tenants too.
    fn refuse_tenant<L: Limiter, O>(
        &self,
        shared: &Shared<L, O>,
        query: &[(String, String)],
    ) -> Result<(), Fault> {
        let policies = shared.limiter.policies();
        let limit = match self {
            Self::Descriptor(_) => None,
            Self::Configured(query) => policies
                .policy(&query.policy)
                .and_then(|policy| policy.limit(&query.limit)),
            Self::Identified(counter) => Some(&counter.limit),
        };
        let tenant = limit.and_then(|limit| {
            limit
                .fair_share()?
                .names()
                .iter()
                .filter(|name| {
                    !limit.key_parts().any(|part| part.contains(name))
                        && limit.tier_attribute() != Some(name.as_str())
                })
                .map(|name| format!("attr.{name}"))
                .find(|parameter| query.iter().any(|(given, _)| given == parameter))
        });
        tenant.map_or(Ok(()), |parameter| {
            let expected = "no tenant, to reset it for all of them";
            Err(Fault::new(
                parameter,
                "all tenants share this counter",
                expected,
            ))
        })
    }

    /// The limit's name, and the key with its credentials masked.
    fn describe<L: Limiter, O>(
        &self,
        shared: &Shared<L, O>,
        query: &[(String, String)],
        state: Option<&LimitCheck>,
    ) -> Option<(String, String)> {
        let policies = shared.limiter.policies();
        let limit = match self {
            Self::Descriptor(query) => {
                let limit = &state?.limit;
                let key = query.apply(shared, |_, it| it.describe(limit)).ok()?;
                return Some((limit.name().to_owned(), key));
            }
            Self::Configured(query) => policies.policy(&query.policy)?.limit(&query.limit)?,
            Self::Identified(counter) => &counter.limit,
        };
        let mut given = Attributes::new();
        given.accept_masks();
        for (name, value) in query {
            if let Some(name) = name.strip_prefix("attr.") {
                given.insert(name, value.as_str()).ok()?;
            }
        }
        let key = limit.display_key(&given).map(|(name, shown)| {
            let mask = given.value(name).filter(|_| given.is_mask(name));
            (name, mask.map_or(shown, str::to_owned))
        });
        Some((limit.name().to_owned(), audit::key_text(key)))
    }
}

async fn target<L: Limiter, O: Operator>(
    shared: &Shared<L, O>,
    scope: Scope<'_>,
    uri: &Uri,
) -> Result<Target, Problem> {
    let masked = pairs(uri)?.into_iter().find(|(name, value)| {
        is_mask(value) || (name == "attr.url.query" && is_masked_query(value))
    });
    if let Some(query) = DescriptorQuery::parse(uri)? {
        scope.require_all("use Envoy domains")?;
        let expected =
            "the credential itself; masks stand only for keys of policies and inline limits";
        return match masked {
            Some((name, _)) => Err(Fault::new(name, "is masked", expected).into()),
            None => Ok(Target::Descriptor(query)),
        };
    }
    let AttributeQuery { named, attributes } =
        AttributeQuery::parse(uri, ["policy", "limit", "inline"], PARAMETERS)?;
    let limit = match named {
        [None, None, Some(json)] => {
            scope.require_all("use inline limits")?;
            inline_limit(&*shared.limiter, &json, &attributes)?
        }
        [_, _, Some(_)] => {
            let expected = "either `inline`, or `policy` and `limit`";
            return Err(Fault::new("inline", "cannot be used here", expected).into());
        }
        [policy, limit, None] => {
            let policy = policy.unwrap_or_else(|| DEFAULT_POLICY.to_owned());
            let limit =
                limit.ok_or_else(|| Fault::new("limit", "missing", "the name of a limit"))?;
            let policies = shared.limiter.policies();
            scope.require(&policy)?;
            Problem::unless_decidable(&policy, &*shared.limiter)?;
            scope.require_loaded(&policy, &policies)?;
            let known = policies.policy(&policy).and_then(|it| it.limit(&limit));
            let Some(found) = masked.and(known).cloned() else {
                return Ok(Target::Configured(CounterQuery {
                    policy,
                    limit,
                    attributes,
                }));
            };
            found
        }
    };
    let customer = Customer::new(&*shared.operator, &attributes).map_err(CounterError::from)?;
    match customer.counter(&limit).await {
        Ok(counter) => Ok(Target::Identified(counter)),
        Err(UsageError::Counter(error)) => Err(error.into()),
        Err(error @ UsageError::UnknownMask { .. }) => {
            Err(Problem::new(StatusCode::NOT_FOUND, error.to_string()))
        }
    }
}

/// Compiles the limit of a check that has `json` as its `limit` and the attributes as its `key`.
fn inline_limit(
    limiter: &impl Limiter,
    json: &str,
    attributes: &[(String, String)],
) -> Result<Arc<Limit>, Problem> {
    let invalid = |error: serde_json::Error| Fault::new("inline", error.to_string(), INLINE);
    let limit: Value = serde_json::from_str(json).map_err(invalid)?;
    let key = attributes
        .iter()
        .map(|(name, value)| (name.clone(), Value::from(value.as_str())));
    let body = to_json(&serde_json::json!({"limit": limit, "key": key.collect::<Value>()}));
    let check = CheckBody::read(&body).map_err(invalid)??;
    let spec = check.into_inline_spec();
    let spec = spec.ok_or_else(|| Fault::new("inline", "not a limit", INLINE))?;
    Ok(limiter.inline_limit(spec)?)
}

fn pairs(uri: &Uri) -> Result<Vec<(String, String)>, Fault> {
    let parsed = Query::try_from_uri(uri).map(|Query(pairs)| pairs);
    parsed.map_err(|error| Fault::new("query", error.to_string(), PARAMETERS))
}

impl<const N: usize> AttributeQuery<N> {
    /// Parses a query whose other parameters have these `names`. An error says that `expected` is valid.
    pub(super) fn parse(
        uri: &Uri,
        names: [&str; N],
        expected: &'static str,
    ) -> Result<Self, Fault> {
        let (mut named, mut attributes) = ([const { None }; N], Vec::new());
        for (name, value) in pairs(uri)? {
            let slot = named.iter_mut().zip(names).find(|(_, it)| *it == name);
            let is_valid = match (slot, name.strip_prefix("attr.")) {
                (Some((slot, _)), _) => Option::replace(slot, value).is_none(),
                (None, Some(attribute)) if !attribute.is_empty() => {
                    let known = attributes.iter().any(|(known, _)| known == attribute);
                    attributes.push((attribute.to_owned(), value));
                    !known
                }
                (None, _) => false,
            };
            if !is_valid {
                return Err(Fault::new(name, "unknown or duplicate parameter", expected));
            }
        }
        Ok(Self { named, attributes })
    }
}

/// Finds the block or `unlimited` override that decides the checks with the query's attributes, and makes the counter's
/// verdict agree with such a check. The counter's numbers stay.
fn apply_ruling<L: Limiter, O: Operator>(
    shared: &Shared<L, O>,
    state: &mut LimitCheck,
    query: &[(String, String)],
) -> Option<Ruling> {
    let attribute = |(name, value): &(String, String)| {
        Some((name.strip_prefix("attr.")?.to_owned(), value.clone()))
    };
    let attributes: Vec<_> = query.iter().filter_map(attribute).collect();
    let (operator, policies) = (&*shared.operator, shared.limiter.policies());
    let customer = Customer::new(operator, &attributes).ok()?;
    let ruling = customer.ruling(policies.policy(state.limit.policy())?, &state.limit)?;
    let time_until = |unix_ms: u64| Nanos::from_millis(unix_ms.saturating_sub(operator.unix_ms()));
    (state.verdict.outcome, state.verdict.retry_after) = match &ruling {
        Ruling::Blocked(by) => (
            Outcome::Refuse(Reason::Banned),
            by.expires_at_ms.map(time_until),
        ),
        Ruling::Unlimited(_) => (Outcome::Allow, Some(Nanos::ZERO)),
    };
    Some(ruling)
}

fn counter_response(
    policy: &str,
    view: &CounterView,
    query: &[(String, String)],
    ruling: Option<&Ruling>,
) -> Response {
    let (blocked_by, unlimited_by) = match ruling {
        Some(Ruling::Blocked(by)) => (Some(by.id.to_string()), None),
        Some(Ruling::Unlimited(by)) => (None, Some(by.id.to_string())),
        None => (None, None),
    };
    let is_given = |attribute: &str| {
        let mut values = query
            .iter()
            .filter(|(_, it)| !it.is_empty() && !is_mask(it));
        values.any(|(name, _)| name.strip_prefix("attr.") == Some(attribute))
    };
    let json = to_json(&CounterBody {
        policy: policy.to_owned(),
        owner: view.owner.as_ref().map(NodeId::to_string),
        standby: view.standby.as_ref().map(NodeId::to_string),
        reason: match view.state.verdict.outcome {
            Outcome::Allow => None,
            Outcome::Refuse(reason) => Some(reason.as_str().to_owned()),
        },
        cause: view
            .state
            .refusal_cause()
            .filter(|_| ruling.is_none())
            .map(|cause| cause.as_str().to_owned()),
        assumed_tier: view
            .state
            .limit
            .tier_attribute()
            .filter(|it| !(is_given(it) || (*it == "route" && is_given("path"))))
            .map(str::to_owned),
        blocked_by,
        unlimited_by,
    });
    // Append the counter's state in the same form as in a decision.
    let open = json.trim_suffix(b"}");
    let mut body = BytesMut::from(open);
    body.extend_from_slice(b",");
    write_limit_members(&mut body, &view.state);
    body.extend_from_slice(b"}");
    respond(StatusCode::OK, JSON, body.freeze())
}
