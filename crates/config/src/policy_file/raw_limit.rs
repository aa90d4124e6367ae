//! The serde form of `policies.toml` before validation, and the positions of each limit's fields.

use std::{collections::BTreeMap, fmt, ops::Range};

use serde::{
    Deserialize, Deserializer,
    de::{
        Error as _, MapAccess, SeqAccess, Unexpected, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};
use tollgate_limit::{ConditionSpec, DEFAULT_POLICY, StatusSpec};
use toml::Spanned;

use super::{
    attributes::{Names, RawAttributes},
    raw_amount::{RawCost, RawNumber, RawStarts},
};
use crate::raw::{Factor, Span, Texts, Values, Whole};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawFile {
    #[serde(default)]
    pub(super) attributes: RawAttributes,
    #[serde(default)]
    pub(super) policy: Vec<RawPolicy>,
    #[serde(default)]
    pub(super) limit: Vec<Spanned<RawLimit>>,
}

impl RawFile {
    /// The `from_caller` setting of a policy.
    pub(super) fn caller_attributes(&self, policy: &str) -> &[String] {
        let own = self.policy.iter().find(|it| it.name.get_ref() == policy);
        let own = own.and_then(|policy| policy.attributes.from_caller.as_ref());
        let names = own.or(self.attributes.from_caller.as_ref());
        names.map_or(&[], |names| &names.0)
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawPolicy {
    pub(super) name: Spanned<String>,
    pub(super) headers: Option<Vec<Spanned<String>>>,
    pub(super) deny_status: Option<Spanned<Whole>>,
    pub(super) undecided_status: Option<Spanned<Whole>>,
    pub(super) refusal_message: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) refusal_page: bool,
    #[serde(default)]
    pub(super) attributes: RawAttributes,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawLimit {
    pub(super) policy: Option<Spanned<String>>,
    pub(super) name: Spanned<String>,
    #[serde(rename = "match", default)]
    pub(super) matches: Matches,
    #[serde(default)]
    pub(super) except: Exceptions,
    pub(super) absent: Option<Spanned<Names>>,
    pub(super) key: Option<Spanned<Vec<KeyPart>>>,
    pub(super) ipv6_prefix: Option<Spanned<Whole>>,
    pub(super) algorithm: Option<Spanned<String>>,
    pub(super) limit: Option<Spanned<RawNumber>>,
    pub(super) unlimited: Option<Spanned<bool>>,
    pub(super) window: Option<Spanned<Span>>,
    pub(super) calendar: Option<Spanned<String>>,
    pub(super) time_zone: Option<Spanned<String>>,
    pub(super) slices: Option<Spanned<Whole>>,
    pub(super) hard: Option<Spanned<bool>>,
    pub(super) burst: Option<Spanned<RawNumber>>,
    pub(super) queue: Option<Spanned<Whole>>,
    pub(super) ttl: Option<Spanned<Span>>,
    pub(super) cost: Option<Spanned<RawCost>>,
    pub(super) count: Option<Spanned<String>>,
    pub(super) ban: Option<Spanned<RawBan>>,
    pub(super) set_aside: Option<Spanned<RawSetAside>>,
    #[serde(default)]
    pub(super) shadow: bool,
    pub(super) fallback: Option<Spanned<String>>,
    pub(super) share: Option<Spanned<String>>,
    pub(super) minority: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) required: bool,
    pub(super) starts: Option<Spanned<RawStarts>>,
    pub(super) ipv4_prefix: Option<Spanned<Whole>>,
    pub(super) tolerance: Option<Spanned<Factor>>,
    pub(super) notify_at: Option<Spanned<Vec<Spanned<Factor>>>>,
    pub(super) meter: Option<Spanned<bool>>,
    pub(super) meter_tenants: Option<Spanned<bool>>,
    pub(super) fair_by: Option<Spanned<Vec<String>>>,
    pub(super) fair_weight: Option<Spanned<RawNumber>>,
    pub(super) statuses: Option<Spanned<Vec<RawStatus>>>,
    pub(super) refund_statuses: Option<Spanned<Texts>>,
    pub(super) refusal_message: Option<Spanned<String>>,
}

impl RawLimit {
    pub(super) fn policy(&self) -> &str {
        self.policy
            .as_ref()
            .map_or(DEFAULT_POLICY, |name| name.get_ref())
    }

    /// For each part of the key, the attributes that can supply its value.
    pub(super) fn key_parts(&self) -> impl Iterator<Item = &Vec<String>> {
        self.key
            .iter()
            .flat_map(Spanned::get_ref)
            .map(|part| &part.0)
    }

    /// Every table of conditions, with the name of its field.
    pub(super) fn tables(&self) -> impl Iterator<Item = (&'static str, &Conditions)> {
        let statuses = self.statuses.iter().flat_map(Spanned::get_ref);
        let of_statuses =
            statuses.flat_map(|entry| entry.0.matches.0.iter().chain(&entry.0.except.0));
        let matches = self.matches.0.iter().map(|table| ("match", table));
        matches
            .chain(self.except.0.iter().map(|table| ("except", table)))
            .chain(of_statuses.map(|table| ("statuses", table)))
    }

    pub(super) fn tables_mut(&mut self) -> impl Iterator<Item = &mut Conditions> {
        let statuses = self.statuses.iter_mut().flat_map(Spanned::get_mut);
        statuses
            .flat_map(|entry| entry.0.matches.0.iter_mut().chain(&mut entry.0.except.0))
            .chain(&mut self.matches.0)
            .chain(&mut self.except.0)
    }

    /// `cost`, if it is a table.
    pub(super) fn cost_tiers(&self) -> Option<&RawNumber> {
        self.cost.as_ref()?.get_ref().tiers.as_ref()
    }

    /// `limit`, `burst`, `fair_weight` and a table in `cost`, each with its name, if present.
    pub(super) fn numbers(&self) -> impl Iterator<Item = (&'static str, &RawNumber)> {
        let numbers = [
            ("limit", &self.limit),
            ("burst", &self.burst),
            ("fair_weight", &self.fair_weight),
        ]
        .into_iter();
        numbers
            .filter_map(|(field, number)| Some((field, number.as_ref()?.get_ref())))
            .chain(self.cost_tiers().map(|tiers| ("cost", tiers)))
    }

    /// The attributes that `limit`, `burst` and `starts` are taken from, each with the field's name.
    pub(super) fn sources(&self) -> impl Iterator<Item = (&'static str, &Spanned<String>)> {
        let numbers = self.numbers().filter_map(|(field, number)| match number {
            RawNumber::From(source) => Some((field, &source.from)),
            RawNumber::One(_) | RawNumber::By(_) => None,
        });
        let starts = self
            .starts
            .iter()
            .filter_map(|it| it.get_ref().from.as_ref());
        numbers.chain(starts.map(|from| ("starts", from)))
    }

    pub(super) fn is_unlimited(&self) -> bool {
        self.unlimited.as_ref().is_some_and(|it| *it.get_ref())
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawBan {
    #[serde(rename = "for")]
    pub(super) length: Spanned<Span>,
    pub(super) escalate: Option<Spanned<Factor>>,
    pub(super) max: Option<Spanned<Span>>,
    pub(super) after: Option<Spanned<Whole>>,
    pub(super) within: Option<Spanned<Span>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawSetAside {
    pub(super) by: Spanned<String>,
    pub(super) values: Spanned<Texts>,
    pub(super) share: Spanned<Factor>,
}

/// The byte ranges of a limit's fields in the file, for error messages.
#[derive(Debug)]
pub(super) struct Places {
    table: Range<usize>,
    fields: Vec<(String, Range<usize>)>,
}

impl Places {
    /// Collects the ranges of the fields that are present. `table` is the range of the whole limit.
    pub(super) fn of(raw: &RawLimit, table: Range<usize>) -> Self {
        let mut places = Self {
            table,
            fields: Vec::new(),
        };
        places.add("policy", raw.policy.as_ref());
        places.add("name", Some(&raw.name));
        places.add("key", raw.key.as_ref());
        places.add("ipv6_prefix", raw.ipv6_prefix.as_ref());
        places.add("algorithm", raw.algorithm.as_ref());
        places.add("limit", raw.limit.as_ref());
        places.add("unlimited", raw.unlimited.as_ref());
        places.add("window", raw.window.as_ref());
        places.add("calendar", raw.calendar.as_ref());
        places.add("time_zone", raw.time_zone.as_ref());
        places.add("slices", raw.slices.as_ref());
        places.add("hard", raw.hard.as_ref());
        places.add("burst", raw.burst.as_ref());
        places.add("queue", raw.queue.as_ref());
        places.add("ttl", raw.ttl.as_ref());
        places.add("cost", raw.cost.as_ref());
        places.add("count", raw.count.as_ref());
        places.add("ban", raw.ban.as_ref());
        places.add("set_aside", raw.set_aside.as_ref());
        places.add("starts", raw.starts.as_ref());
        places.add("ipv4_prefix", raw.ipv4_prefix.as_ref());
        places.add("tolerance", raw.tolerance.as_ref());
        places.add("notify_at", raw.notify_at.as_ref());
        places.add("meter", raw.meter.as_ref());
        places.add("meter_tenants", raw.meter_tenants.as_ref());
        places.add("fair_by", raw.fair_by.as_ref());
        places.add("fair_weight", raw.fair_weight.as_ref());
        places.add("statuses", raw.statuses.as_ref());
        places.add("refund_statuses", raw.refund_statuses.as_ref());
        places.add_nested(raw);
        places
    }

    fn add_nested(&mut self, raw: &RawLimit) {
        for (field, number) in raw.numbers() {
            match number {
                RawNumber::One(_) => {}
                RawNumber::By(tiers) => {
                    self.add(&format!("{field}.by"), Some(&tiers.by));
                    self.add(&format!("{field}.default"), Some(&tiers.default));
                    for (value, number) in &tiers.values {
                        self.add(&format!("{field}.values.{value}"), Some(number));
                    }
                }
                RawNumber::From(source) => {
                    self.add(&format!("{field}.from"), Some(&source.from));
                    self.add(&format!("{field}.max"), Some(&source.max));
                }
            }
        }
        if let Some(ban) = raw.ban.as_ref().map(Spanned::get_ref) {
            self.add("ban.for", Some(&ban.length));
            self.add("ban.escalate", ban.escalate.as_ref());
            self.add("ban.max", ban.max.as_ref());
            self.add("ban.after", ban.after.as_ref());
            self.add("ban.within", ban.within.as_ref());
        }
        if let Some(share) = raw.set_aside.as_ref().map(Spanned::get_ref) {
            self.add("set_aside.by", Some(&share.by));
            self.add("set_aside.values", Some(&share.values));
            self.add("set_aside.share", Some(&share.share));
        }
    }

    fn add<T>(&mut self, name: &str, field: Option<&Spanned<T>>) {
        if let Some(field) = field {
            self.fields.push((name.to_owned(), field.span()));
        }
    }

    /// The range of a field, if it is present.
    pub(super) fn written(&self, name: &str) -> Option<&Range<usize>> {
        let found = self.fields.iter().find(|(known, _)| known == name);
        found.map(|(_, place)| place)
    }

    /// The range of a field or, if it is absent, of the nearest enclosing table.
    pub(super) fn place(&self, name: &str) -> &Range<usize> {
        let mut open = name;
        loop {
            if let Some(place) = self.written(open) {
                return place;
            }
            match open.rsplit_once('.') {
                Some((parent, _)) => open = parent,
                None => return &self.table,
            }
        }
    }
}

/// An entry of `key`: one attribute, or a list of which the first that is present counts.
#[derive(Debug)]
pub(super) struct KeyPart(Vec<String>);

impl<'de> Deserialize<'de> for KeyPart {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(KeyPartVisitor).map(Self)
    }
}

struct KeyPartVisitor;

impl<'de> Visitor<'de> for KeyPartVisitor {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an attribute, or a list of 1 to 16 alternatives such as [\"header.apikey\", \"query.apikey\"]")
    }

    fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(vec![name.to_owned()])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
        let names = Vec::<String>::deserialize(SeqAccessDeserializer::new(list))?;
        match names.len() {
            1..=16 => Ok(names),
            length => Err(A::Error::invalid_length(length, &self)),
        }
    }
}

/// An entry of `statuses`: a number, or a table that also selects requests.
#[derive(Debug)]
pub(super) struct RawStatus(pub(super) StatusTable);

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StatusTable {
    status: u64,
    #[serde(rename = "match", default)]
    pub(super) matches: Matches,
    #[serde(default)]
    pub(super) except: Exceptions,
    pub(super) distinct: Option<Spanned<String>>,
}

impl RawStatus {
    pub(super) fn to_spec(&self) -> StatusSpec {
        StatusSpec {
            status: self.0.status,
            matches: Conditions::to_specs(&self.0.matches.0),
            except: Conditions::to_specs(&self.0.except.0),
            distinct: self.0.distinct.as_ref().map(|name| name.get_ref().clone()),
        }
    }
}

impl<'de> Deserialize<'de> for RawStatus {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(StatusVisitor).map(Self)
    }
}

struct StatusVisitor;

impl<'de> Visitor<'de> for StatusVisitor {
    type Value = StatusTable;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a status such as 404, or a table such as { status = 200, match = { path = \"/login\" } }")
    }

    fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<Self::Value, E> {
        let status = u64::try_from(number)
            .map_err(|_negative| E::invalid_value(Unexpected::Signed(number), &self))?;
        Ok(StatusTable {
            status,
            ..StatusTable::default()
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        StatusTable::deserialize(MapAccessDeserializer::new(map))
    }
}

/// The most tables in `match` or `except`.
const MAX_TABLES: usize = 64;

/// Attributes and the values that each may have.
#[derive(Debug, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct Conditions(pub(super) BTreeMap<String, Spanned<Values>>);

impl Conditions {
    /// Leaves out an empty table, which matches every check.
    pub(super) fn to_specs(tables: &[Self]) -> Vec<Vec<ConditionSpec>> {
        let condition = |(name, values): (&String, &Spanned<Values>)| ConditionSpec {
            attribute: name.clone(),
            values: values.get_ref().texts.clone(),
            network_lists: values.get_ref().lists.clone(),
        };
        let tables = tables.iter().filter(|table| !table.0.is_empty());
        tables
            .map(|table| table.0.iter().map(condition).collect())
            .collect()
    }
}

/// `match`: at least one table. An only table may be empty, and then matches every check.
#[derive(Debug)]
pub(super) struct Matches(pub(super) Vec<Conditions>);

impl Default for Matches {
    fn default() -> Self {
        Self(vec![Conditions::default()])
    }
}

impl<'de> Deserialize<'de> for Matches {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let tables = deserializer.deserialize_any(TablesVisitor)?;
        match tables.len() {
            1 => Ok(Self(tables)),
            2..=MAX_TABLES if tables.iter().all(|table| !table.0.is_empty()) => Ok(Self(tables)),
            _ => Err(D::Error::custom(format!(
                "expected 1 to {MAX_TABLES} tables, each with at least one attribute"
            ))),
        }
    }
}

/// `except`: one table, or a list of tables.
#[derive(Debug, Default)]
pub(super) struct Exceptions(pub(super) Vec<Conditions>);

impl<'de> Deserialize<'de> for Exceptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let tables = deserializer.deserialize_any(TablesVisitor)?;
        if tables.len() > MAX_TABLES || tables.iter().any(|table| table.0.is_empty()) {
            return Err(D::Error::custom(format!(
                "expected up to {MAX_TABLES} tables, each with at least one attribute"
            )));
        }
        Ok(Self(tables))
    }
}

struct TablesVisitor;

impl<'de> Visitor<'de> for TablesVisitor {
    type Value = Vec<Conditions>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table such as { path = \"/health\" }, or a list of tables")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        Conditions::deserialize(MapAccessDeserializer::new(map)).map(|table| vec![table])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list))
    }
}
