//! The body of a check, read and made a question; and those of what is done with a check later.
//!
//! The first fault of a body is kept and the rest of it is read on, so that in a list one faulty check
//! leaves the others alone. Knows nothing of statuses or of how a check is decided.

use std::borrow::Cow;

use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess};
use tollgate_limit::{
    Attributes, Call, CheckError, Cost, DEFAULT_POLICY, LimitSpec, Mode, Nanos, Question,
    SpecError, Subject, TraceContext,
};

use super::{
    attributes::Pairs,
    field::{cost, keep, not_an_object, set, text, truth, unknown},
    inline::InlineBody,
    json::{Members, Object, Value},
};
use crate::{
    fault::{ACQUIRE, Fault},
    http::MAX_CHECKS,
    limiter::{Acted, Checked, Checker},
};

/// One check of a list.
pub(crate) type Item<'a> = Result<Ask<'a>, Fault>;
/// A list of checks.
pub(crate) type List<'a> = Result<Vec<Item<'a>>, Fault>;

/// A check that was read. Whether its policy exists and its limit is sound is not known yet.
#[derive(Debug)]
pub(crate) struct Ask<'a> {
    subject: AskSubject<'a>,
    cost: Cost,
    mode: Mode,
}

#[derive(Debug)]
enum AskSubject<'a> {
    Policy {
        name: Cow<'a, str>,
        attributes: Attributes<'a>,
    },
    Inline {
        spec: Box<LimitSpec>,
        key: Attributes<'a>,
    },
}

impl<'a> Ask<'a> {
    /// Reads the body of one check. The outer error is serde's own: not JSON.
    pub(crate) fn read(body: &'a [u8]) -> Result<Result<Self, Fault>, serde_json::Error> {
        // Checked once here, it is not checked for each string.
        let Ok(text) = std::str::from_utf8(body) else {
            return Err(de::Error::custom("not UTF-8"));
        };
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let ask = AskSeed.deserialize(&mut deserializer)?;
        deserializer.end()?;
        Ok(ask)
    }

    /// Reads the body of a list of checks.
    pub(crate) fn read_list(body: &'a [u8]) -> Result<List<'a>, serde_json::Error> {
        let mut deserializer = serde_json::Deserializer::from_slice(body);
        let list = ListBody::read(&mut deserializer)?;
        deserializer.end()?;
        Ok(list)
    }

    /// The policy whose header settings hold; empty for an inline limit.
    pub(crate) fn policy(&self) -> &str {
        match &self.subject {
            AskSubject::Policy { name, .. } => name,
            AskSubject::Inline { .. } => "",
        }
    }

    /// Asks; a cost of 0 asks for one unit without consuming.
    ///
    /// # Errors
    /// What the checker says.
    pub(crate) fn put<C: Checker>(
        mut self,
        call: Call,
        checker: &C,
        (now, trace): (Nanos, Option<TraceContext>),
    ) -> Result<Checked, CheckError> {
        if self.cost == Cost::ZERO {
            self.cost = Cost::ONE;
            self.mode = Mode::Peek;
        }
        self.with_question((call, trace), checker, |question| {
            checker.check(now, question)
        })
    }

    /// Gives back what it would cost.
    ///
    /// # Errors
    /// [`Fault`]: a refund cannot be peeked.
    pub(crate) fn refund<C: Checker>(
        self,
        checker: &C,
        now: Nanos,
    ) -> Result<Result<Acted, CheckError>, Fault> {
        if self.mode == Mode::Peek {
            return Err(Fault::peeking_refund());
        }
        Ok(
            self.with_question((Call::Check, None), checker, |question| {
                checker.refund(now, question)
            }),
        )
    }

    fn with_question<C: Checker, T>(
        self,
        (call, trace): (Call, Option<TraceContext>),
        checker: &C,
        ask: impl FnOnce(&Question<'_>) -> Result<T, CheckError>,
    ) -> Result<T, CheckError> {
        let terms = Terms {
            cost: self.cost,
            mode: self.mode,
            call,
            trace,
        };
        match self.subject {
            AskSubject::Policy {
                name: Cow::Borrowed(name),
                attributes,
            } => ask(&terms.question(Subject::Policy { name, attributes })),
            AskSubject::Policy {
                name: Cow::Owned(name),
                attributes,
            } => {
                let attributes = shortened(&attributes)?;
                let name = name.as_str();
                ask(&terms.question(Subject::Policy { name, attributes }))
            }
            AskSubject::Inline { spec, key } => {
                let limit = checker.inline_limit(*spec)?;
                ask(&terms.question(Subject::Inline { limit, key })).map_err(of_inline)
            }
        }
    }
}

/// A question but for its subject.
#[derive(Clone, Copy)]
struct Terms {
    cost: Cost,
    mode: Mode,
    call: Call,
    trace: Option<TraceContext>,
}

impl Terms {
    const fn question(self, subject: Subject<'_>) -> Question<'_> {
        Question {
            subject,
            cost: self.cost,
            mode: self.mode,
            call: self.call,
            trace: self.trace,
        }
    }
}

/// What is said of permits names the policy; an inline limit has none.
fn of_inline(error: CheckError) -> CheckError {
    if error != CheckError::OnlyConcurrency {
        return error;
    }
    CheckError::Spec(SpecError {
        field: "algorithm".to_owned(),
        wrong: "\"concurrency\" limits cannot be used in a plain check".to_owned(),
        right: ACQUIRE.to_owned(),
    })
}

/// The same attributes with a shorter life: only where the policy's name was written with escapes.
fn shortened<'s>(attributes: &'s Attributes<'_>) -> Result<Attributes<'s>, CheckError> {
    let mut shorter = Attributes::new();
    for (name, value) in attributes.iter() {
        shorter.insert(name, value)?;
    }
    Ok(shorter)
}

const FIELDS: &str = "one of `policy`, `attributes`, `limit`, `key`, `cost`, `peek`";

/// The members of one check, as they come. What is rare is boxed, since a check is moved about.
#[derive(Default)]
struct AskBody<'a> {
    policy: Option<Cow<'a, str>>,
    attributes: Option<Pairs<'a>>,
    limit: Option<Box<InlineBody<'a>>>,
    key: Option<Box<Pairs<'a>>>,
    cost: Option<Cost>,
    peek: Option<bool>,
    fault: Option<Box<Fault>>,
}

impl<'a> AskBody<'a> {
    fn finish(self) -> Result<Ask<'a>, Fault> {
        if let Some(fault) = self.fault {
            return Err(*fault);
        }
        let cost = self.cost.unwrap_or(Cost::ONE);
        let mode = match self.peek {
            Some(true) => Mode::Peek,
            Some(false) | None => Mode::Consume,
        };
        let subject = match self.limit {
            Some(limit) => {
                let wrong = "cannot be combined with `limit`";
                if self.policy.is_some() {
                    return Err(Fault::new("policy", wrong, "either `policy` or `limit`"));
                }
                if self.attributes.is_some() {
                    return Err(Fault::new("attributes", wrong, "`key` for an inline limit"));
                }
                let Some(key) = self.key.filter(|key| !key.is_empty()) else {
                    let right = "an object with at least one attribute, such as {\"user\": \"42\"}";
                    return Err(Fault::new("key", "missing or empty", right));
                };
                let spec = Box::new(limit.finish(key.names())?);
                AskSubject::Inline {
                    spec,
                    key: key.finish(),
                }
            }
            None if self.key.is_some() => {
                let right = "`attributes` for a policy, or `key` together with `limit`";
                return Err(Fault::new("key", "requires `limit`", right));
            }
            None => AskSubject::Policy {
                name: self.policy.unwrap_or(Cow::Borrowed(DEFAULT_POLICY)),
                attributes: self.attributes.unwrap_or_default().finish(),
            },
        };
        Ok(Ask {
            subject,
            cost,
            mode,
        })
    }
}

impl<'a> Members<'a> for AskBody<'a> {
    fn member<A: MapAccess<'a>>(
        &mut self,
        name: Cow<'a, str>,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let put = match name.as_ref() {
            "policy" => set(
                &mut self.policy,
                "policy",
                text("policy", map.next_value()?),
            ),
            "attributes" => {
                let pairs = Pairs::read("attributes", map)?;
                set(&mut self.attributes, "attributes", pairs)
            }
            "limit" => set(
                &mut self.limit,
                "limit",
                InlineBody::read(map)?.map(Box::new),
            ),
            "key" => set(&mut self.key, "key", Pairs::read("key", map)?.map(Box::new)),
            "cost" => set(&mut self.cost, "cost", cost(&map.next_value()?)),
            "peek" => set(&mut self.peek, "peek", truth("peek", &map.next_value()?)),
            other => {
                map.next_value::<IgnoredAny>()?;
                Err(unknown("", other, FIELDS))
            }
        };
        keep(&mut self.fault, put);
        Ok(())
    }
}

/// Reads one check; the inner error is its first fault.
struct AskSeed;

impl<'a> DeserializeSeed<'a> for AskSeed {
    type Value = Result<Ask<'a>, Fault>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let mut body = AskBody::default();
        Ok(match Object(&mut body).deserialize(deserializer)? {
            Ok(()) => body.finish(),
            Err(value) => Err(not_an_object("body", &value)),
        })
    }
}

const LIST: &str = "an array of at most 1000 checks";

/// The members of a list of checks.
#[derive(Default)]
struct ListBody<'a> {
    checks: Option<Vec<Item<'a>>>,
    fault: Option<Box<Fault>>,
}

impl<'a> ListBody<'a> {
    /// Reads the object that holds the list.
    fn read<D: Deserializer<'a>>(deserializer: D) -> Result<List<'a>, D::Error> {
        let mut list = Self::default();
        let shape = Object(&mut list).deserialize(deserializer)?;
        let missing = || Fault::new("checks", "missing", LIST);
        Ok(match (shape, list.fault) {
            (Err(value), _) => Err(not_an_object("body", &value)),
            (Ok(()), Some(fault)) => Err(*fault),
            (Ok(()), None) => list.checks.ok_or_else(missing),
        })
    }
}

impl<'a> Members<'a> for ListBody<'a> {
    fn member<A: MapAccess<'a>>(
        &mut self,
        name: Cow<'a, str>,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let put = match name.as_ref() {
            "checks" => {
                let mut read = Elements::default();
                let shape = map.next_value_seed(Object(&mut read))?;
                let checks = match (shape, read.fault) {
                    (Err(value), _) => Err(Fault::new("checks", value.describe(), LIST)),
                    (Ok(()), Some(fault)) => Err(*fault),
                    (Ok(()), None) => Ok(read.checks),
                };
                set(&mut self.checks, "checks", checks)
            }
            other => {
                map.next_value::<IgnoredAny>()?;
                Err(unknown("", other, "only `checks`"))
            }
        };
        keep(&mut self.fault, put);
        Ok(())
    }
}

/// The elements of a list of checks.
#[derive(Default)]
struct Elements<'a> {
    checks: Vec<Item<'a>>,
    fault: Option<Box<Fault>>,
}

impl<'a> Members<'a> for Elements<'a> {
    const ACCEPTS_OBJECT: bool = false;

    fn member<A: MapAccess<'a>>(&mut self, _: Cow<'a, str>, map: &mut A) -> Result<(), A::Error> {
        map.next_value::<IgnoredAny>().map(drop)
    }

    fn elements<A: SeqAccess<'a>>(
        &mut self,
        mut seq: A,
    ) -> Result<Result<(), Value<'a>>, A::Error> {
        while let Some(check) = seq.next_element_seed(AskSeed)? {
            if self.checks.len() == MAX_CHECKS {
                while seq.next_element::<IgnoredAny>()?.is_some() {}
                let wrong = format!("more than {MAX_CHECKS} checks");
                self.fault = Some(Box::new(Fault::new("checks", wrong, LIST)));
                break;
            }
            self.checks.push(check);
        }
        Ok(Ok(()))
    }
}
