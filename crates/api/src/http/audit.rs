//! The audit log: who changed an override, a counter, a switch or the members.
//!
//! Invariant: every such change passes through [`record`], with its credentials masked.

use std::fmt::Display;

use serde_json::json;
use tollgate_limit::{Override, TierNumber};
use tracing::info;

use super::auth::Caller;
use crate::operator::Operator;

/// The value of `old` or `new` if the node could not read it.
pub(super) const UNKNOWN: &str = "unknown";

#[derive(Debug)]
pub(super) struct Change {
    pub(super) action: Action,
    /// The override's id, the switch's name, the member's id or the erased attribute's name.
    pub(super) id: Option<String>,
    pub(super) policy: Option<String>,
    /// Whether `policy` is an Envoy domain.
    pub(super) is_envoy: bool,
    pub(super) limit: Option<String>,
    /// The key, as [`key_text`] writes it.
    pub(super) attributes: Option<String>,
    pub(super) old: String,
    pub(super) new: String,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    SetOverride,
    RemoveOverride,
    ResetCounter,
    SetSwitch,
    ForgetMember,
    EraseHistory,
}

/// Records a change that `caller` has made, in the log and as an event.
pub(super) fn record(operator: &dyn Operator, caller: &Caller, change: &Change) {
    let address = match caller.origin.is_unix_socket {
        true => Some("unix".to_owned()),
        false => caller.origin.peer.map(|it| it.to_canonical().to_string()),
    };
    info!(
        action = change.action.name(),
        token = caller.grant.as_ref().map_or("(none)", |it| &it.name),
        address,
        id = change.id,
        policy = change.policy,
        limit = change.limit,
        attributes = change.attributes,
        old = change.old,
        new = change.new,
        "an operator made a change"
    );
    operator.audit(&|| {
        json!({
            "action": change.action.name(),
            "token": caller.grant.as_ref().map(|it| &it.name),
            "address": address,
            "id": change.id,
            "policy": change.policy,
            "envoy": change.is_envoy,
            "limit": change.limit,
            "target": change.attributes,
            "old": change.old,
            "new": change.new,
        })
    });
}

impl Change {
    /// A change whose target is still to be filled in.
    pub(super) fn new(action: Action, old: impl Display, new: impl Display) -> Self {
        Self {
            action,
            id: None,
            policy: None,
            is_envoy: false,
            limit: None,
            attributes: None,
            old: old.to_string(),
            new: new.to_string(),
        }
    }

    pub(super) fn override_set(old: Option<&Override>, new: &Override) -> Self {
        let old = old.map_or_else(|| "none".to_owned(), effect);
        Self::new(Action::SetOverride, old, effect(new)).of_override(new)
    }

    pub(super) fn override_removed(old: &Override) -> Self {
        Self::new(Action::RemoveOverride, effect(old), "none").of_override(old)
    }

    fn of_override(self, entry: &Override) -> Self {
        let attributes = entry.attributes.iter().map(|it| (&it.name, &it.value));
        Self {
            id: Some(entry.id.to_string()),
            policy: entry.policy.clone(),
            limit: entry.limit.clone(),
            attributes: Some(key_text(attributes)),
            ..self
        }
    }
}

impl Action {
    const fn name(self) -> &'static str {
        match self {
            Self::SetOverride => "set_override",
            Self::RemoveOverride => "remove_override",
            Self::ResetCounter => "reset_counter",
            Self::SetSwitch => "set_switch",
            Self::ForgetMember => "forget_member",
            Self::EraseHistory => "erase_history",
        }
    }
}

/// Joins attributes as `name=value, ...`.
pub(super) fn key_text(pairs: impl Iterator<Item = (impl Display, impl Display)>) -> String {
    Vec::from_iter(pairs.map(|(name, value)| format!("{name}={value}"))).join(", ")
}

/// An override's number, `unlimited`, or `block` if it names no limit.
pub(super) fn value_text(limit: Option<&str>, value: TierNumber) -> String {
    match (limit, value) {
        (None, _) => "block".to_owned(),
        (Some(_), TierNumber::Units(units)) => units.to_string(),
        (Some(_), TierNumber::Unlimited) => "unlimited".to_owned(),
    }
}

fn effect(entry: &Override) -> String {
    let value = value_text(entry.limit.as_deref(), entry.value);
    match entry.expires_at_ms {
        Some(unix_ms) => format!("{value} until {unix_ms}"),
        None => value,
    }
}
