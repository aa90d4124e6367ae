//! Decides whether a check skips a limit or is an error, if it lacks an attribute or has an invalid value.
//!
//! A limit in the policy file is *optional* unless the file marks it as `required`. In shadow mode it is always
//! optional, because it must refuse nothing. This matters when a check's attributes are incomplete:
//!
//! | The check | Optional limit | Any other limit |
//! | --- | --- | --- |
//! | lacks an attribute of the key | is skipped | error |
//! | has no value for any term of the cost | is skipped, or [costs zero](Limit::apply_with) | error |
//! | has a value for only some terms of the cost | charges those terms | error |
//! | has an invalid value, such as a cost of `abc` | error, with [one exception](Limit::on_invalid_value) | error |
//!
//! A skipped limit neither counts nor refuses the check. The skip is recorded in the limit's metrics, its `Tally`.

use super::{Limit, identity::Origin};
use crate::{
    CounterRequest,
    key::KeyHash,
    policy::{
        CheckError,
        cost_terms::{CostTerms, MissingCost},
        spec::LimitSpec,
        tiers::TierRules,
    },
    request::{Attributes, is_listed},
    units::Cost,
};

/// What happens to a check that lacks an attribute of the limit's key or cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnMissing {
    Skip,
    /// The check is invalid, because the policy file marks the limit as `required`.
    RejectAsRequired,
    /// The check is invalid, because the limit is inline or internal.
    RejectAsEmptyKey,
}

impl OnMissing {
    pub(super) const fn of(origin: Origin, spec: &LimitSpec) -> Self {
        match origin {
            Origin::Configured if spec.required && !spec.shadow => Self::RejectAsRequired,
            Origin::Configured => Self::Skip,
            Origin::InlineOrInternal => Self::RejectAsEmptyKey,
        }
    }
}

impl Limit {
    /// The counter's key for these attributes. `None`, tallied as skipped, if an optional attribute is missing.
    ///
    /// # Errors
    /// [`CheckError::Required`] or [`CheckError::EmptyKey`] if the missing attribute is the caller's fault.
    pub fn key_of(&self, attributes: &Attributes<'_>) -> Result<Option<KeyHash>, CheckError> {
        match self.key_builder.hash(attributes) {
            Ok(key) => Ok(Some(key)),
            Err(missing) => self.skip_or_reject(missing.name, attributes),
        }
    }

    /// As [`key_of`](Self::key_of), outside a check: a missing attribute is neither an error nor tallied.
    #[must_use]
    pub fn find_key(&self, attributes: &Attributes<'_>) -> Option<KeyHash> {
        self.key_builder.hash(attributes).ok()
    }

    /// The first part of the key for which a check has no value, as the attributes that could supply one.
    #[must_use]
    pub fn missing_key_part(&self, attributes: &Attributes<'_>) -> Option<&[String]> {
        let missing = self.key_builder.hash(attributes).err()?;
        self.key_parts()
            .find(|part| part.iter().any(|name| name == missing.name))
    }

    /// Adds up the terms of the cost, as the table at the top of this file says. `None` if the limit is skipped.
    pub(super) fn cost_of(
        &self,
        terms: &CostTerms,
        attributes: &Attributes<'_>,
        missing_cost: MissingCost,
    ) -> Result<Option<Cost>, CheckError> {
        if let Some(tiers) = &self.cost_tiers {
            if let Some((sent, listed)) = tiers.listed.find_in_other_case(attributes)
                && sent != listed
                && tiers.listed.find(attributes).is_none()
            {
                self.record_miscased_tier(tiers.listed.attribute(), sent, listed);
            }
            return Ok(tiers.select(attributes));
        }
        let mut unknown_lengths = attributes.unknown_lengths().iter().copied();
        if let Some(length) = unknown_lengths.find(|it| is_listed(&terms.attributes, it)) {
            return Err(CheckError::Required {
                limit: self.name.clone(),
                attribute: length.to_owned(),
            });
        }
        let sum = terms
            .read(attributes)
            .map_err(|invalid| CheckError::NoCost {
                limit: self.name.clone(),
                attribute: invalid.attribute.to_owned(),
            })?;
        // A reservation's estimate may well be zero.
        if !terms.attributes.is_empty() && matches!(missing_cost, MissingCost::SkipLimit) {
            let units = sum.cost.map(|cost| cost.units().abs_diff(terms.fixed));
            self.record_cost(units, attributes);
        }
        // `sum.cost` adds up the terms that have a value. It is `None` if no term has one.
        let cost = match missing_cost {
            MissingCost::SkipLimit => sum.cost,
            MissingCost::ChargeZero => sum.cost.or(Some(Cost::ZERO)),
        };
        let Some(missing_attribute) = sum.first_missing else {
            return Ok(cost);
        };
        if self.is_optional() && cost.is_some() {
            return Ok(cost);
        }
        self.skip_or_reject(missing_attribute, attributes)
    }

    /// The error for a key or a cost with two values. The service might read the one that is not counted.
    #[cold]
    pub(super) fn repeated_value(&self, attributes: &Attributes<'_>) -> Option<CheckError> {
        let key = self.key_builder.names_read(attributes).map(String::as_str);
        let mut counted = key.chain(self.cost_attributes());
        let attribute = counted.find(|name| attributes.repeats_of(name).next().is_some())?;
        Some(CheckError::Repeated {
            limit: self.name.clone(),
            attribute: attribute.to_owned(),
        })
    }

    fn is_optional(&self) -> bool {
        self.on_missing == OnMissing::Skip
    }

    /// Handles a missing attribute: tallies the check as skipped and returns `None`, or fails it.
    fn skip_or_reject<T>(
        &self,
        attribute: &str,
        sent: &Attributes<'_>,
    ) -> Result<Option<T>, CheckError> {
        match self.on_missing {
            OnMissing::Skip => {
                self.record_skip(attribute, sent);
                Ok(None)
            }
            OnMissing::RejectAsRequired => Err(CheckError::Required {
                limit: self.name.clone(),
                attribute: attribute.to_owned(),
            }),
            OnMissing::RejectAsEmptyKey => Err(CheckError::EmptyKey {
                attribute: attribute.to_owned(),
            }),
        }
    }

    /// Handles an invalid value: returns `error`, except in one case.
    ///
    /// A reverse proxy may send a check for each request that it receives. If that check fails, the proxy refuses the
    /// end user's request. A limit in *shadow mode* is meant to observe traffic without refusing any, so it is
    /// skipped for a proxy's check instead.
    pub(super) fn on_invalid_value(
        &self,
        error: CheckError,
        tier: &TierRules,
        attributes: &Attributes<'_>,
    ) -> Result<Option<CounterRequest>, CheckError> {
        if tier.is_shadow() && attributes.are_proxied() {
            self.record_skip(error.faulty_attribute().unwrap_or_default(), attributes);
            return Ok(None);
        }
        Err(error)
    }
}
