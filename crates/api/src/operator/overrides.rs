//! The JSON form of overrides and blocks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tollgate_limit::{Override, TierNumber};
use utoipa::ToSchema;

use super::Operator;

/// An override or a block.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Override)]
pub struct OverrideBody {
    /// The same for every override of one policy, limit and attributes.
    pub id: String,
    pub block: bool,
    /// `null` for a block in all policies.
    #[schema(required = true)]
    pub policy: Option<String>,
    /// `null` for a block.
    #[schema(required = true)]
    pub limit: Option<String>,
    /// Credentials are masked. `null` if it applies to all keys of the limit.
    #[schema(required = true)]
    pub attributes: Option<BTreeMap<String, String>>,
    /// A number or `"unlimited"`; `null` for a block.
    #[schema(required = true)]
    pub value: Option<ValueBody>,
    pub note: String,
    /// In Unix milliseconds.
    pub set_at_ms: u64,
    /// In Unix milliseconds; `null` if it does not expire.
    #[schema(required = true)]
    pub expires_at_ms: Option<u64>,
    /// Why it does not apply under the responding node's policies; `null` if it applies.
    #[schema(required = true)]
    pub inactive: Option<String>,
    /// Why it may not have the intended effect, such as an attribute that no limit uses.
    pub warnings: Vec<String>,
}

/// A limit's number, or `"unlimited"`.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = OverrideValue)]
pub enum ValueBody {
    Units(u64),
    Unlimited(Unlimited),
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Unlimited {
    Unlimited,
}

impl From<TierNumber> for ValueBody {
    fn from(number: TierNumber) -> Self {
        match number {
            TierNumber::Units(units) => Self::Units(units),
            TierNumber::Unlimited => Self::Unlimited(Unlimited::Unlimited),
        }
    }
}

/// Overrides and blocks.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(as = Overrides)]
pub struct OverridesBody {
    pub overrides: Vec<OverrideBody>,
    /// Pass it as `after` to get the next page; `null` on the last page.
    #[schema(required = true)]
    pub next: Option<String>,
}

impl OverrideBody {
    pub(crate) fn new(value: &Override, operator: &dyn Operator) -> Self {
        let attributes = value.attributes.iter();
        let attributes = attributes.map(|it| (it.name.clone(), it.value.clone()));
        Self {
            id: value.id.to_string(),
            block: value.is_block(),
            policy: value.policy.clone(),
            limit: value.limit.clone(),
            attributes: (!value.attributes.is_empty()).then(|| attributes.collect()),
            value: (!value.is_block()).then_some(value.value.into()),
            note: value.note.clone(),
            set_at_ms: value.set_at_ms,
            expires_at_ms: value.expires_at_ms,
            inactive: operator.why_inactive(value).map(|it| it.wrong),
            warnings: operator.override_warnings(value),
        }
    }

    /// Hides the attributes and texts of a block in all policies.
    pub(crate) fn redact_if_shared(&mut self) {
        if self.policy.is_none() {
            self.attributes = Some(BTreeMap::new());
            "a token without `policies` can see this block".clone_into(&mut self.note);
            (self.inactive, self.warnings) = (None, Vec::new());
        }
    }
}
