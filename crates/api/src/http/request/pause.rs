//! Parses the body of a pause.

use std::borrow::Cow;

use serde::de::{DeserializeSeed as _, IgnoredAny, MapAccess};
use tollgate_limit::{Call, CheckError, MAX_PAUSE, Nanos};

use super::{
    check::{CheckBody, CheckFields},
    field::{integer, keep_first_fault, not_an_object, set_once, unknown_field},
    inline::InlineBody,
    json::{Members, Object, Value},
};
use crate::{fault::Fault, limiter::Limiter, limiter::PauseTarget, pause};

const FIELDS: &str = "one of `for_ms`, `policy`, `attributes`, `limit`, `key`, `cost`";
const MILLIS: &str = "a whole number of milliseconds";

#[derive(Debug)]
pub(crate) struct PauseRequest<'a> {
    pub(crate) check: CheckBody<'a>,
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

    pub(crate) fn targets<L: Limiter>(
        self,
        limiter: &L,
    ) -> Result<Result<Vec<PauseTarget>, Fault>, CheckError> {
        self.check.with_request(Call::Acquire, limiter, |request| {
            pause::targets(limiter, &request.subject, self.limit_name.as_deref())
        })
    }
}

/// Callers pass on a vendor's `Retry-After`, so no length is an error: zero changes nothing, and a long one is cut.
fn pause_length(value: &Value<'_>) -> Result<Nanos, Fault> {
    let millis = integer("for_ms", value, MILLIS)?;
    Ok(Nanos::from_millis(millis.min(MAX_PAUSE.ceil_millis())))
}

/// The fields of a pause during parsing.
#[derive(Default)]
struct PauseBody<'a> {
    check: CheckFields<'a>,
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
