//! Parses the body of a pause, and finds the keys that it names.

use std::{borrow::Cow, sync::Arc};

use serde::de::{DeserializeSeed as _, IgnoredAny, MapAccess};
use tollgate_limit::{
    Attributes, CallKind, CheckError, KeyHash, Limit, MAX_PAUSE, Nanos, Policy, Subject,
};

use super::{
    check::{CheckBody, CheckRequest},
    field::{integer, keep_first_fault, not_an_object, set_once, unknown_field},
    inline::InlineBody,
    json::{Members, Object, Value},
};
use crate::{fault::Fault, limiter::Checker};

const FIELDS: &str = "one of `for_ms`, `policy`, `attributes`, `limit`, `key`, `cost`";
const MILLIS: &str = "a whole number of milliseconds";

/// Limits, each with the key to pause.
type Keys = Vec<(Arc<Limit>, KeyHash)>;

#[derive(Debug)]
pub(crate) struct PauseRequest<'a> {
    pub(crate) check: CheckRequest<'a>,
    /// The only limit of the policy to pause.
    limit_name: Option<Cow<'a, str>>,
    pub(crate) length: Nanos,
}

impl<'a> PauseRequest<'a> {
    /// Parses a body. The outer error is a syntax error.
    pub(crate) fn read(body: &'a [u8]) -> Result<Result<Self, Fault>, serde_json::Error> {
        let mut fields = PauseBody::default();
        let mut deserializer = serde_json::Deserializer::from_slice(body);
        let shape = Object(&mut fields).deserialize(&mut deserializer)?;
        deserializer.end()?;
        Ok(match shape {
            Ok(()) => fields.finish(),
            Err(value) => Err(not_an_object("body", &value)),
        })
    }

    /// The keys that the check would count in, whatever its cost. It is a fault if there is none.
    pub(crate) fn keys<C: Checker>(self, checker: &C) -> Result<Result<Keys, Fault>, CheckError> {
        self.check.with_question(
            (CallKind::Acquire, None),
            checker,
            |question| match &question.subject {
                Subject::Inline { limit, key } => {
                    let key = limit.key_of(key)?;
                    Ok(Ok(Keys::from_iter(key.map(|key| (Arc::clone(limit), key)))))
                }
                Subject::Policy { name, attributes } => {
                    let policies = checker.policies();
                    let unknown = || CheckError::UnknownPolicy {
                        name: (*name).to_owned(),
                    };
                    let policy = policies.policy(name).ok_or_else(unknown)?;
                    Ok(keys_in(policy, attributes, self.limit_name.as_deref()))
                }
            },
        )
    }
}

fn keys_in(
    policy: &Policy,
    attributes: &Attributes<'_>,
    only: Option<&str>,
) -> Result<Keys, Fault> {
    if only.is_some_and(|name| policy.limit(name).is_none()) {
        let names: Vec<_> = policy.limits().iter().map(|limit| limit.name()).collect();
        let expected = format!("one of `{}`", names.join("`, `"));
        return Err(Fault::new("limit", "not a limit of the policy", expected));
    }
    let applying = policy.limits().iter().filter(|limit| {
        only.is_none_or(|name| name == limit.name())
            && limit.matches(attributes)
            && limit.rule_of(attributes).is_some()
    });
    let keys: Keys = applying
        .filter_map(|limit| Some((Arc::clone(limit), limit.find_key(attributes)?)))
        .collect();
    if keys.is_empty() || policy.exemption(attributes).is_some() {
        let expected = "the attributes of a check that the limit counts; `POST /v1/explain` says why it does not";
        return Err(Fault::new("attributes", "select no key to pause", expected));
    }
    Ok(keys)
}

/// Callers pass on a vendor's `Retry-After`, so no length is an error: zero changes nothing, and a long one is cut.
fn pause_length(value: &Value<'_>) -> Result<Nanos, Fault> {
    let millis = integer("for_ms", value, MILLIS)?;
    Ok(Nanos::from_millis(millis.min(MAX_PAUSE.ceil_millis())))
}

/// The fields of a pause during parsing.
#[derive(Default)]
struct PauseBody<'a> {
    check: CheckBody<'a>,
    limit_name: Option<Cow<'a, str>>,
    has_limit: Option<()>,
    length: Option<Nanos>,
}

impl<'a> PauseBody<'a> {
    fn finish(self) -> Result<PauseRequest<'a>, Fault> {
        Ok(PauseRequest {
            check: self.check.finish()?,
            limit_name: self.limit_name,
            length: self
                .length
                .ok_or_else(|| Fault::new("for_ms", "missing", MILLIS))?,
        })
    }

    /// `limit` is a name, or an inline limit.
    fn read_limit<A: MapAccess<'a>>(&mut self, map: &mut A) -> Result<Result<(), Fault>, A::Error> {
        let mut inline = InlineBody::default();
        let read = match map.next_value_seed(Object(&mut inline))? {
            Err(Value::Text(name)) => {
                self.limit_name = Some(name);
                Ok(())
            }
            shape => inline
                .unless_faulty(shape)
                .map(|inline| self.check.limit = Some(Box::new(inline))),
        };
        Ok(set_once(&mut self.has_limit, "limit", read))
    }
}

impl<'a> Members<'a> for PauseBody<'a> {
    fn member<A: MapAccess<'a>>(
        &mut self,
        name: Cow<'a, str>,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let result = match name.as_ref() {
            "policy" | "attributes" | "key" | "cost" => return self.check.member(name, map),
            "limit" => self.read_limit(map)?,
            "for_ms" => {
                let length = pause_length(&map.next_value()?);
                set_once(&mut self.length, "for_ms", length)
            }
            other => {
                map.next_value::<IgnoredAny>()?;
                Err(unknown_field("", other, FIELDS))
            }
        };
        keep_first_fault(&mut self.check.fault, result);
        Ok(())
    }
}
