//! Limits that count responses, as with `statuses = [401, 404]`.
//!
//! A request's check only asks whether such a limit has room for one unit. The report of a listed response is a second
//! check, of that limit alone, which charges the unit. If that exhausts a limit with a ban, the ban starts.
//!
//! An entry with `distinct = "path"` first charges a *marker*: a counter for the key and that path, with a limit of one.
//! If the marker refuses, the path has counted in this window already.

use super::Limit;
use crate::{
    counter_request::CounterRequest,
    key::LimitId,
    policy::{
        attribute_reader::AttributeReader,
        matcher::Matcher,
        spec::{AlgorithmSpec, Amount, CostSpec, Counted, LimitSpec, SpecError, StatusSpec},
    },
    request::Attributes,
    rule::{Algorithm, Rule, SlidingLog},
    units::Cost,
    verdict::{Outcome, Reason, Verdict},
};

const MAX_ENTRIES: usize = 64;
/// What a log has in place of a credential, alone or after a scheme such as `Basic`.
const REDACTED: &str = "REDACTED";

/// A status, and the requests for which it counts.
#[derive(Debug)]
pub(super) struct CountedStatus {
    status: u16,
    matcher: Matcher,
    distinct: Option<AttributeReader>,
}

impl CountedStatus {
    pub(super) fn compile_all(spec: &LimitSpec) -> Result<Vec<Self>, SpecError> {
        let Some(entries) = &spec.statuses else {
            return Ok(Vec::new());
        };
        let error = |problem, expected| SpecError::new("statuses", problem, expected);
        if !(1..=MAX_ENTRIES).contains(&entries.len()) {
            return Err(error(
                format!("has {} entries", entries.len()),
                "1 to 64, such as [401, 404]",
            ));
        }
        if let Some(other) = conflicting_setting(spec) {
            return Err(error(
                format!("cannot be combined with {other}"),
                "remove one of the two",
            ));
        }
        let compile = |entry: &StatusSpec| {
            let Ok(status @ 200..=599) = u16::try_from(entry.status) else {
                return Err(error(
                    format!("{} is out of range", entry.status),
                    "from 200 to 599",
                ));
            };
            if entry.distinct.as_ref().is_some_and(String::is_empty) {
                return Err(error(
                    "`distinct` has no name".to_owned(),
                    "an attribute, as in distinct = \"path\"",
                ));
            }
            Ok(Self {
                status,
                matcher: Matcher::of_status(entry, &spec.attribute_rules),
                distinct: entry
                    .distinct
                    .as_ref()
                    .map(|name| AttributeReader::new(name, &spec.attribute_rules)),
            })
        };
        entries.iter().map(compile).collect()
    }

    pub(super) fn attributes(&self) -> impl Iterator<Item = &str> {
        let distinct = self.distinct.iter().map(|reader| reader.name.as_str());
        self.matcher.attributes().chain(distinct)
    }
}

/// The first setting that needs a request's check to charge the limit.
fn conflicting_setting(spec: &LimitSpec) -> Option<&'static str> {
    let settings = [
        (spec.limit == Amount::Unlimited, "unlimited = true"),
        (spec.count == Counted::Failures, "count = \"failures\""),
        (spec.cost != CostSpec::Request, "cost"),
        (
            matches!(spec.algorithm, AlgorithmSpec::Concurrency { .. }),
            "algorithm \"concurrency\"",
        ),
        (
            matches!(spec.algorithm, AlgorithmSpec::LeakyBucket { .. }),
            "algorithm \"leaky-bucket\"",
        ),
        (spec.set_aside.is_some(), "set_aside"),
        (spec.ban.is_some_and(|ban| ban.after.is_some()), "ban.after"),
        (spec.tolerance.is_some(), "tolerance"),
        (spec.is_metered || spec.meters_tenants, "meter"),
        (spec.fair_by.is_some(), "fair_by"),
    ];
    settings
        .into_iter()
        .find_map(|(is_set, name)| is_set.then_some(name))
}

impl Limit {
    /// Whether it has `statuses`.
    #[inline]
    #[must_use]
    pub fn counts_responses(&self) -> bool {
        !self.statuses.is_empty()
    }

    /// The statuses that it may count for a request of which only these attributes are known, possibly repeated.
    pub fn possible_statuses(&self, known: &Attributes<'_>) -> impl Iterator<Item = u16> {
        let entries = self.statuses.iter();
        entries
            .filter(|entry| entry.matcher.may_match(known) && self.matcher().may_match(known))
            .map(|entry| entry.status)
    }

    /// The statuses that it counts for this request, possibly repeated.
    pub fn statuses_for(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = u16> {
        let entries = self.statuses.iter();
        entries
            .filter(|entry| {
                entry.matcher.mismatch(attributes).is_none() && self.matches(attributes)
            })
            .map(|entry| entry.status)
    }

    #[must_use]
    pub fn counts_status(&self, status: u16, attributes: &Attributes<'_>) -> bool {
        self.statuses_for(attributes).any(|listed| listed == status)
    }

    /// The marker to charge before a response is charged to `counter`. `None` if the response counts every time.
    ///
    /// The first entry that selects the response decides.
    #[must_use]
    pub fn distinct_marker(
        &self,
        counter: &CounterRequest,
        status: u16,
        attributes: &Attributes<'_>,
    ) -> Option<CounterRequest> {
        let mut entries = self.statuses.iter();
        let entry =
            entries.find(|it| it.status == status && it.matcher.mismatch(attributes).is_none())?;
        let reader = entry.distinct.as_ref()?;
        let value = self.key_builder().read(reader, attributes)?;
        // `ignore_case` may have changed the word.
        if value.rsplit(' ').next()?.eq_ignore_ascii_case(REDACTED) {
            return None;
        }
        let key = self
            .key_builder()
            .key_within(counter.key, &reader.name, &value);
        let window = counter.rule.window();
        Some(CounterRequest {
            key: key.with_limit(LimitId::DISTINCT_VALUES),
            rule: Rule::new(Algorithm::SlidingLog(SlidingLog { limit: 1, window })),
            cost: Cost::ONE,
        })
    }
}

impl CounterRequest {
    /// The [`Change::Failure`](crate::Change::Failure) that starts the key's ban, if the report of a response has found
    /// the limit exhausted.
    #[must_use]
    pub fn ban_after_report(self, verdict: &Verdict) -> Option<Self> {
        let capacity = self.rule.ban.map(|_| self.rule.capacity())?;
        let is_counted = matches!(
            verdict.outcome,
            Outcome::Allow | Outcome::Refuse(Reason::LimitExceeded)
        );
        let cost = Cost::new(capacity).ok()?;
        (is_counted && verdict.used >= capacity.max(1)).then_some(Self { cost, ..self })
    }
}
