//! Reserves a share of a limit's capacity for listed callers.
//!
//! Take a limit of 600 with `set_aside = { by = "priority", values = ["critical"], share = 0.2 }`. Checks with
//! `priority = critical` may use all 600, and other checks only 480. The share is computed anew whenever a check or an
//! operator's override replaces the limit's number.
//!
//! Other checks are refused with the one reason `set_aside` whenever only the reserved share remains. Only a cost above
//! the whole capacity gives `cost_exceeds_limit`.

use super::{
    condition::Condition,
    share::Share,
    spec::{SetAsideSpec, SpecError},
    validation::validate_attribute_name,
};
use crate::{
    request::{AttributeRules, Attributes},
    rule::Rule,
};

const MAX_VALUES: usize = 1024;

/// A limit's compiled `set_aside` setting.
#[derive(Debug)]
pub(super) struct SetAside {
    share: SetAsideShare,
    /// Matches the checks that may use the share.
    listed_callers: Condition,
}

impl SetAside {
    pub(super) fn compile(spec: &SetAsideSpec, rules: &AttributeRules) -> Result<Self, SpecError> {
        Ok(Self {
            share: SetAsideShare::compile(spec)?,
            listed_callers: Condition::literal(&spec.attribute, &spec.values, rules),
        })
    }

    /// The attribute that selects the listed callers.
    pub(super) fn attribute(&self) -> &str {
        self.listed_callers.attribute()
    }

    /// The share that this check may not use; `None` if the check is listed. An ambiguous path is never listed.
    #[inline]
    pub(super) fn share_denied_to(&self, attributes: &Attributes<'_>) -> Option<SetAsideShare> {
        let is_listed = self.listed_callers.certainly_holds(attributes);
        (!is_listed).then_some(self.share)
    }
}

/// The share of a limit's capacity that is set aside for listed callers.
#[derive(Clone, Copy, Debug)]
pub(super) struct SetAsideShare(Share);

impl SetAsideShare {
    pub(super) fn compile(spec: &SetAsideSpec) -> Result<Self, SpecError> {
        validate_attribute_name("set_aside.by", &spec.attribute)?;
        if spec.values.is_empty() || spec.values.len() > MAX_VALUES {
            return Err(SpecError::new(
                "set_aside.values",
                "is empty or too long",
                "from 1 to 1024 values",
            ));
        }
        Share::new(spec.share).map(Self).ok_or_else(|| {
            let problem = format!("{} is out of range", spec.share);
            SpecError::new("set_aside.share", problem, "above 0 and at most 1")
        })
    }

    /// `rule` with this share of its capacity set aside, rounded up to whole units.
    pub(super) fn withhold_from(self, mut rule: Rule) -> Rule {
        rule.set_aside = self.0.ceil_of(rule.capacity());
        rule
    }
}
