//! The trait through which the operator endpoints change overrides and blocks, and their JSON form.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tollgate_limit::{
    Override, OverrideChange, OverrideError, OverrideId, OverrideSpec, SpecError, TierNumber,
};
use utoipa::ToSchema;

/// The cluster's overrides and blocks, through one node.
pub trait OverrideStore: Send + Sync {
    /// Sets all of these overrides or none, and completes when they are saved.
    fn set(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> BoxFuture<'_, Result<Vec<Arc<Override>>, OverrideError>>;

    /// Removes an override, and completes when that is saved.
    fn remove(&self, id: OverrideId) -> BoxFuture<'_, Result<(), OverrideError>>;

    /// Completes when the changes so far, including those of the switches, are saved.
    fn commit(&self) -> BoxFuture<'_, Result<(), OverrideError>>;

    /// At most `count` overrides in the order of their ids, starting after `after`.
    ///
    /// # Errors
    /// [`OverrideError::CatchingUp`].
    fn list(
        &self,
        after: Option<OverrideId>,
        count: usize,
    ) -> Result<Vec<Arc<Override>>, OverrideError>;

    /// Why an override does not apply under this node's policies; `None` if it does.
    fn why_inactive(&self, value: &Override) -> Option<SpecError>;

    /// Why an override may not select the checks that the operator has in mind.
    fn warnings(&self, value: &Override) -> Vec<String>;

    /// The numbers for `GET /metrics`.
    fn override_metrics(&self) -> OverrideMetrics;

    /// As [`set`](Self::set), and also returns what each override replaced.
    fn change(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> BoxFuture<'_, Result<Vec<OverrideChange>, OverrideError>> {
        let change = |entry| OverrideChange {
            entry,
            replaced: None,
            is_prolonged: false,
        };
        Box::pin(async move { Ok(self.set(specs).await?.into_iter().map(change).collect()) })
    }

    /// What the operator should know about an override that was just set, in addition to its [`warnings`](Self::warnings).
    fn change_warnings(&self, _value: &Override) -> Vec<String> {
        Vec::new()
    }

    /// Why the change that was just made may be missing on most of the cluster.
    fn reach_warning(&self) -> Option<&'static str> {
        None
    }

    /// Whether an override has exactly these attributes, in any spelling.
    fn has_attributes(&self, _value: &Override, _given: &[(String, String)]) -> bool {
        false
    }
}

/// The numbers of a node's overrides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverrideMetrics {
    /// Overrides and blocks.
    pub overrides: u64,
    /// Those that do not fit this node's policies.
    pub inactive: u64,
    /// Removed and expired overrides that the node remembers.
    pub tombstones: u64,
    /// Whether changes are not being saved.
    pub is_save_failing: bool,
    /// Whether a damaged file of overrides was set aside, and has not been deleted.
    pub is_damaged: bool,
}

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
    pub(crate) fn new(value: &Override, store: &dyn OverrideStore) -> Self {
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
            inactive: store.why_inactive(value).map(|it| it.wrong),
            warnings: store.warnings(value),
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
