//! Computes the cost that a limit states itself: a fixed number, an attribute, or a sum of these.
//!
//! [`CostSource::Attribute`] holds the text of all three, such as `"3"`, `"tokens"` or `"read+written+1"`.
//! [`CostTiers`] replaces a fixed number with one that an attribute selects.

use crate::{
    call::Call,
    policy::{
        spec::{CostSource, LimitSpec, SpecError, TierNumber},
        tiers::{TierMap, compile_listed},
    },
    request::Attributes,
    units::{Cost, MAX_UNITS},
};

#[derive(Clone, Debug)]
pub(super) struct CostTerms {
    /// The sum of the numbers.
    pub(super) fixed: u64,
    pub(super) attributes: Vec<String>,
    /// The whole text, if it is a sum. `+` is legal in a name, so a check may have an attribute called `read+written`.
    /// If it does, that attribute's value is the cost, and the terms are ignored.
    sum_as_name: Option<String>,
}

/// The sum of those terms that have a value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PartialSum<'a> {
    /// `None` if no term has a value.
    pub(super) cost: Option<Cost>,
    /// The first attribute that has none.
    pub(super) first_missing: Option<&'a str>,
}

/// An attribute whose value is not a whole number from 0 to [`MAX_UNITS`].
#[derive(Debug)]
pub(super) struct InvalidTerm<'a> {
    pub(super) attribute: &'a str,
}

/// What happens to a check that has none of a limit's cost attributes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MissingCost {
    SkipLimit,
    /// The limit applies at no cost, so that the caller can report the actual cost later.
    ChargeZero,
}

impl MissingCost {
    pub(crate) fn of(call: Call) -> Self {
        match call == Call::Reserve {
            true => Self::ChargeZero,
            false => Self::SkipLimit,
        }
    }
}

/// The value of one attribute in a sum.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Term {
    Absent,
    Invalid,
    Units(u64),
}

impl Term {
    fn parse(value: Option<&str>) -> Self {
        match value.map(str::parse) {
            None => Self::Absent,
            Some(Ok(units @ ..=MAX_UNITS)) => Self::Units(units),
            Some(Ok(_) | Err(_)) => Self::Invalid,
        }
    }
}

impl CostTerms {
    /// `None` if the limit charges the check's own cost.
    pub(super) fn of(source: &CostSource) -> Option<Self> {
        match source {
            CostSource::Request => None,
            CostSource::Attribute(text) => Some(Self::parse(text)),
        }
    }

    /// Any text is valid. One with an empty term, such as `c++`, is the name of an attribute.
    fn parse(text: &str) -> Self {
        let is_sum = text.contains('+') && text.split('+').all(|it| !it.trim().is_empty());
        let terms: Vec<_> = match is_sum {
            true => text.split('+').map(str::trim).collect(),
            false => vec![text],
        };
        let is_number =
            |term: &&str| !term.is_empty() && term.bytes().all(|it| it.is_ascii_digit());
        let (numbers, attributes): (Vec<_>, Vec<_>) = terms.into_iter().partition(is_number);
        let numbers = numbers.iter().map(|it| it.parse().unwrap_or(u64::MAX));
        Self {
            fixed: numbers.fold(0, u64::saturating_add),
            attributes: attributes.into_iter().map(str::to_owned).collect(),
            sum_as_name: is_sum.then(|| text.to_owned()),
        }
    }

    /// Adds up the terms, with the values of a check's attributes.
    pub(super) fn read(
        &self,
        attributes: &Attributes<'_>,
    ) -> Result<PartialSum<'_>, InvalidTerm<'_>> {
        self.sum(|name| Term::parse(attributes.value(name)))
    }

    fn sum(&self, term_of: impl Fn(&str) -> Term) -> Result<PartialSum<'_>, InvalidTerm<'_>> {
        let (fixed, names) = match &self.sum_as_name {
            Some(name) if term_of(name) != Term::Absent => (0, std::slice::from_ref(name)),
            Some(_) | None => (self.fixed, self.attributes.as_slice()),
        };
        // Without attributes, even a fixed 0 is a value: the cost was written as "0".
        let has_fixed_term = fixed > 0 || names.is_empty();
        let mut total = has_fixed_term.then_some(fixed);
        let mut first_missing = None;
        for name in names {
            match term_of(name) {
                Term::Units(units) => total = Some(total.unwrap_or(0).saturating_add(units)),
                Term::Invalid => return Err(InvalidTerm { attribute: name }),
                Term::Absent => first_missing = first_missing.or(Some(name.as_str())),
            }
        }
        let cost = total.and_then(|units| Cost::new(units.min(MAX_UNITS)).ok());
        Ok(PartialSum {
            cost,
            first_missing,
        })
    }
}

/// A fixed cost for each value of an attribute: `{ by = "method", values = { POST = 5 }, default = 1 }`.
#[derive(Debug)]
pub(super) struct CostTiers {
    pub(super) listed: TierMap<u64>,
    default: u64,
    /// The least cost above zero.
    pub(super) smallest: u64,
}

impl CostTiers {
    pub(super) fn compile(spec: &LimitSpec) -> Result<Option<Box<Self>>, SpecError> {
        let Some(table) = spec.cost.tiers() else {
            return Ok(None);
        };
        let units = |field: &str, number: TierNumber| match number {
            TierNumber::Units(units) => Ok(units),
            TierNumber::Unlimited => Err(SpecError::new(
                field,
                "is not a cost",
                "write 0 to count nothing",
            )),
        };
        let default = units("cost.default", table.default)?;
        let listed = compile_listed("cost", table, units)?;
        let costs = listed.iter().map(|(_, cost)| *cost).chain([default]);
        Ok(Some(Box::new(Self {
            smallest: costs.filter(|cost| *cost > 0).min().unwrap_or(1),
            listed: TierMap::new(&table.attribute, &spec.attribute_rules, listed),
            default,
        })))
    }

    /// The cost of a check. An ambiguous path gets the highest that it might have.
    pub(super) fn select(&self, attributes: &Attributes<'_>) -> Option<Cost> {
        let candidates = self.listed.candidates(attributes, &self.default);
        Cost::new(*candidates.into_iter().max()?).ok()
    }
}

impl CostSource {
    /// The attributes that the cost is made of. A fixed cost and the check's cost have none.
    #[must_use]
    pub fn attributes(&self) -> Vec<String> {
        CostTerms::of(self).map_or_else(Vec::new, |terms| terms.attributes)
    }

    /// The actual cost, which a client reports after its request has run: either for the whole check, or for some of
    /// its attributes. `None` if the client reported none for this source, or the cost is fixed.
    pub(crate) fn actual_cost(
        &self,
        check_cost: Option<Cost>,
        attribute_costs: &[(String, Cost)],
    ) -> Result<Option<Cost>, MissingTerm> {
        let Some(terms) = CostTerms::of(self) else {
            return Ok(check_cost);
        };
        let reported = |name: &str| {
            let found = attribute_costs.iter().find(|(it, _)| it == name);
            found.map_or(Term::Absent, |(_, cost)| Term::Units(cost.units()))
        };
        let mut names = terms.attributes.iter().chain(&terms.sum_as_name);
        if names.all(|name| reported(name) == Term::Absent) {
            return Ok(None);
        }
        // `reported` never yields an invalid term, so this error cannot occur.
        let sum = terms
            .sum(reported)
            .map_err(|invalid| MissingTerm(invalid.attribute.to_owned()))?;
        match sum.first_missing {
            Some(name) => Err(MissingTerm(name.to_owned())),
            None => Ok(sum.cost),
        }
    }
}

/// The first attribute that was left out of a sum whose other terms were given.
#[derive(Debug)]
pub(crate) struct MissingTerm(pub(crate) String);
