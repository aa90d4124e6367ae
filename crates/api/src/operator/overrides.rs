//! The trait through which the operator endpoints change overrides and blocks, and their JSON form.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use serde::Serialize;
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
#[derive(Serialize, ToSchema)]
#[schema(as = Override)]
pub(crate) struct OverrideBody<'a> {
    /// The same for every override of one policy, limit and attributes.
    id: String,
    block: bool,
    /// `null` for a block in all policies.
    #[schema(required = true)]
    policy: Option<&'a str>,
    /// `null` for a block.
    #[schema(required = true)]
    limit: Option<&'a str>,
    /// Credentials are masked. `null` if it applies to all keys of the limit.
    #[schema(required = true)]
    attributes: Option<BTreeMap<&'a str, &'a str>>,
    /// A number or `"unlimited"`; `null` for a block.
    #[schema(required = true)]
    value: Option<ValueBody>,
    note: &'a str,
    /// In Unix milliseconds.
    set_at_ms: u64,
    /// In Unix milliseconds; `null` if it does not expire.
    #[schema(required = true)]
    expires_at_ms: Option<u64>,
    /// Why it does not apply under the responding node's policies; `null` if it applies.
    #[schema(required = true)]
    inactive: Option<String>,
    /// Why it may not have the intended effect, such as an attribute that no limit uses.
    pub(crate) warnings: Vec<String>,
}

/// A limit's number, or `"unlimited"`.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = OverrideValue)]
pub(crate) enum ValueBody {
    Units(u64),
    Unlimited(Unlimited),
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Unlimited {
    Unlimited,
}

/// Overrides and blocks.
#[derive(Serialize, ToSchema)]
#[schema(as = Overrides)]
pub(crate) struct OverridesBody<'a> {
    pub(crate) overrides: Vec<OverrideBody<'a>>,
    /// Pass it as `after` to get the next page; `null` on the last page.
    #[schema(required = true)]
    pub(crate) next: Option<String>,
}

impl<'a> OverrideBody<'a> {
    pub(crate) fn new(value: &'a Override, store: &dyn OverrideStore) -> Self {
        let attributes = value.attributes.iter();
        let attributes = attributes.map(|it| (it.name.as_str(), it.value.as_str()));
        Self {
            id: value.id.to_string(),
            block: value.is_block(),
            policy: value.policy.as_deref(),
            limit: value.limit.as_deref(),
            attributes: (!value.attributes.is_empty()).then(|| attributes.collect()),
            value: (!value.is_block()).then_some(match value.value {
                TierNumber::Units(units) => ValueBody::Units(units),
                TierNumber::Unlimited => ValueBody::Unlimited(Unlimited::Unlimited),
            }),
            note: &value.note,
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
            self.note = "a token without `policies` can see this block";
            (self.inactive, self.warnings) = (None, Vec::new());
        }
    }
}
