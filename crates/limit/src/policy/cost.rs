//! Costs that a limit states itself: a fixed number, an attribute, or a sum of these.
//!
//! [`CostSource::Attribute`] holds the text of all three, such as `"3"`, `"tokens"` or `"read+written+1"`.

use crate::{
    policy::spec::CostSource,
    request::Attributes,
    units::{Cost, MAX_UNITS},
};

#[derive(Clone, Debug)]
pub(super) struct CostTerms {
    /// The sum of the numbers.
    fixed: u64,
    pub(super) attributes: Vec<String>,
    /// The text of a sum. An attribute of exactly this name replaces the sum, as `+` is legal in a name.
    whole_name: Option<String>,
}

/// What a check's attributes say about its cost.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stated<'a> {
    /// The sum of the terms that are present; `None` if no term is.
    pub(super) cost: Option<Cost>,
    /// The first attribute that is absent.
    pub(super) missing: Option<&'a str>,
}

impl CostTerms {
    /// Any text is valid. One with an empty term, such as `c++`, is the name of an attribute.
    pub(super) fn parse(text: &str) -> Self {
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
            whole_name: is_sum.then(|| text.to_owned()),
        }
    }

    /// Adds up the terms. The error is the attribute whose value is not a cost.
    pub(super) fn read(&self, attributes: &Attributes<'_>) -> Result<Stated<'_>, &str> {
        self.sum(|name| Some(attributes.value(name)?.parse().unwrap_or(u64::MAX)))
    }

    /// `term` returns an attribute's units, which are invalid above [`MAX_UNITS`].
    fn sum(&self, term: impl Fn(&str) -> Option<u64>) -> Result<Stated<'_>, &str> {
        let (fixed, names) = match &self.whole_name {
            Some(name) if term(name).is_some() => (0, std::slice::from_ref(name)),
            Some(_) | None => (self.fixed, self.attributes.as_slice()),
        };
        let has_fixed_term = fixed > 0 || names.is_empty();
        let mut units = has_fixed_term.then_some(fixed);
        let mut missing = None;
        for name in names {
            match term(name) {
                Some(more @ ..=MAX_UNITS) => units = Some(units.unwrap_or(0).saturating_add(more)),
                Some(_) => return Err(name),
                None => missing = missing.or(Some(name.as_str())),
            }
        }
        let cost = units.and_then(|units| Cost::new(units.min(MAX_UNITS)).ok());
        Ok(Stated { cost, missing })
    }
}

impl CostSource {
    /// The attributes that the cost is made of. A fixed cost and the check's cost have none.
    #[must_use]
    pub fn attributes(&self) -> Vec<String> {
        match self {
            Self::Request => Vec::new(),
            Self::Attribute(text) => CostTerms::parse(text).attributes,
        }
    }

    /// The corrected cost that a client reports after its request has run. The client gives one for the whole check
    /// (`of_check`), or one for each of some `attributes`. `None` if it gave none for this source, or the cost is
    /// fixed.
    pub(crate) fn settled(
        &self,
        of_check: Option<Cost>,
        attributes: &[(String, Cost)],
    ) -> Result<Option<Cost>, MissingTerm> {
        let Self::Attribute(text) = self else {
            return Ok(of_check);
        };
        let terms = CostTerms::parse(text);
        let given = |name: &str| {
            let found = attributes.iter().find(|(it, _)| it == name);
            found.map(|(_, cost)| cost.units())
        };
        let mut names = terms.attributes.iter().chain(&terms.whole_name);
        if names.all(|name| given(name).is_none()) {
            return Ok(None);
        }
        match terms.sum(given) {
            Ok(Stated {
                cost,
                missing: None,
            }) => Ok(cost),
            Ok(Stated {
                missing: Some(name),
                ..
            })
            | Err(name) => Err(MissingTerm(name.to_owned())),
        }
    }
}

/// The first attribute that was left out of a sum whose other terms were given.
#[derive(Debug)]
pub(crate) struct MissingTerm(pub(crate) String);
