//! The schemas of `POST /v1/overrides`.

use std::collections::BTreeMap;

use utoipa::{
    PartialSchema, ToSchema,
    openapi::{Ref, RefOr, Schema, schema::AnyOfBuilder},
};

use super::requests::Attribute;
use crate::operator::overrides::{OverrideBody, OverridesBody, ValueBody};

/// Gives a limit another number (`limit` and `value`), or blocks some attributes (`block`).
#[derive(ToSchema)]
pub(super) struct NewOverride {
    /// By default `default` for a limit, and all policies for a block.
    policy: Option<String>,
    limit: Option<String>,
    /// The limit's key attributes, or those of the checks to block. Omit it to change all keys of the limit. A
    /// credential may be given masked, and a block's `ip` may be a network.
    attributes: Option<BTreeMap<String, Attribute>>,
    value: Option<ValueBody>,
    block: Option<bool>,
    /// How long it lasts, such as `7d`, at most `3660d`. Without this and `expires_at_ms`, it is permanent.
    #[schema(rename = "for")]
    lifetime: Option<String>,
    /// When it expires, in Unix milliseconds.
    expires_at_ms: Option<u64>,
    /// Whether it may replace one that lasts longer. Otherwise an override gets 409, and a block keeps the later end.
    replace: Option<bool>,
    /// One line of at most 500 bytes.
    note: Option<String>,
}

/// Selects the overrides or blocks to remove: by `id`, or by exactly their `attributes` in any form.
#[derive(ToSchema)]
pub(crate) struct RemoveOverrides {
    id: Option<String>,
    /// Omit it, and give `limit`, for the override of all keys.
    attributes: Option<BTreeMap<String, Attribute>>,
    /// Selects only blocks, or only other overrides.
    block: Option<bool>,
    policy: Option<String>,
    limit: Option<String>,
}

/// Overrides that are all set, or none.
#[derive(ToSchema)]
pub(super) struct NewOverrides {
    #[schema(min_items = 1, max_items = 1000)]
    overrides: Vec<NewOverride>,
}

/// One override, or a batch.
pub(crate) struct SetOverrides;

impl ToSchema for SetOverrides {}

impl PartialSchema for SetOverrides {
    fn schema() -> RefOr<Schema> {
        either::<NewOverrides, NewOverride>()
    }
}

/// The override that was set, or those of a batch.
pub(crate) struct OverridesSet;

impl ToSchema for OverridesSet {}

impl PartialSchema for OverridesSet {
    fn schema() -> RefOr<Schema> {
        either::<OverridesBody, OverrideBody>()
    }
}

fn either<A: ToSchema, B: ToSchema>() -> RefOr<Schema> {
    let [one, other] = [A::name(), B::name()].map(Ref::from_schema_name);
    RefOr::T(Schema::AnyOf(
        AnyOfBuilder::new().item(one).item(other).build(),
    ))
}
