//! Finds the overrides and blocks that an edit of a limit may keep from matching.
//!
//! A node converts a stored text again after each reload, so a new `ignore_case` keeps its override. It cannot convert a
//! mask, or restore the case of a text that it has stored in lower case.

use std::collections::BTreeSet;

use tollgate_limit::{is_credential, is_mask, template_supplies};

use super::{Fate, LimitChange, LimitOutline, SettingChange};
use crate::operator::overrides::OverrideBody;

/// What an edit puts at risk, besides the values under its changed settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OverrideRisk {
    /// Whether the limit is gone, or has become an exemption.
    ends_all: bool,
    /// Whether no key of the old limit is one of the new limit.
    has_other_key: bool,
    /// The key attributes that some callers no longer count by, each with the value concerned, or `None` for all.
    replaced: BTreeSet<(String, Option<String>)>,
    /// The attributes, in lower case, whose `ignore_case`, `trim` or `repeated` has changed.
    refolded: BTreeSet<String>,
    /// The templates that the policy has lost.
    pub(super) dropped_templates: Vec<String>,
}

impl OverrideRisk {
    pub(super) fn new(old: &LimitOutline, new: Option<&LimitOutline>) -> Self {
        let mut risk = Self {
            ends_all: new.is_none_or(|new| !new.has_rule()),
            dropped_templates: old.templates().to_vec(),
            ..Self::default()
        };
        let Some(new) = new else {
            return risk;
        };
        let folds = old.folds.symmetric_difference(&new.folds);
        let attributes = folds.filter_map(|fold| fold.split_once(" of "));
        risk.refolded = attributes
            .map(|(_, name)| name.to_ascii_lowercase())
            .collect();
        risk.has_other_key = old.key.len() != new.key.len();
        for part in &old.key {
            let mut new_names = new.key.iter().flatten().map(|attribute| &attribute.name);
            risk.has_other_key |=
                !new_names.any(|name| part.iter().any(|it| it.counted_as == *name));
            let abandoned = old.abandoned_alternatives(part, new).into_iter();
            risk.replaced
                .extend(abandoned.map(|it| (it.counted_as.clone(), None)));
            for (index, attribute) in part.iter().enumerate() {
                let name = &attribute.counted_as;
                if !new
                    .key
                    .iter()
                    .any(|new| new.get(..=index) == part.get(..=index))
                {
                    risk.replaced.insert((name.clone(), None));
                }
                for template in old.moved_templates(&attribute.name, new) {
                    let value = (attribute.name == "route").then(|| template.to_owned());
                    risk.replaced.insert((name.clone(), value));
                }
            }
        }
        risk
    }

    /// What happens to the limit's overrides, given whether a setting of a key attribute has changed.
    pub(super) fn fate(&self, reads_key_differently: bool) -> Fate {
        if self.ends_all || self.has_other_key {
            Fate::Lost
        } else if reads_key_differently || !self.replaced.is_empty() {
            Fate::PartlyLost
        } else {
            Fate::Kept
        }
    }

    /// Such as `blocks of header.x-api-key may end`.
    pub(super) fn blocks_text(&self) -> Option<String> {
        let names = self.refolded.iter().map(String::as_str);
        let names = Vec::from_iter(names.filter(|name| is_credential(name)));
        (!names.is_empty()).then(|| format!("blocks of {} may end", names.join(" and ")))
    }

    fn breaks_mask(&self, name: &str, value: &str) -> bool {
        let is_refolded = self.refolded.contains(&name.to_ascii_lowercase())
            || (name.starts_with("route.") && self.refolded.contains("path"));
        is_refolded && is_mask(value)
    }

    fn drops_route(&self, name: &str, value: &str) -> bool {
        let mut dropped = self.dropped_templates.iter();
        dropped.any(|template| {
            template_supplies(template, name) && (name != "route" || template == value)
        })
    }

    fn replaces(&self, name: &str, value: &str) -> bool {
        let mut replaced = self.replaced.iter();
        self.has_other_key
            || replaced.any(|(known, only)| {
                known == name && only.as_ref().is_none_or(|only| only == value)
            })
    }
}

impl LimitChange {
    /// Whether an override or block that applies now may miss callers after the change.
    pub fn may_end(&self, entry: &OverrideBody) -> bool {
        let (policy, limit) = self.limit.split_once('/').unwrap_or_default();
        if entry.inactive.is_some() || entry.policy.as_ref().is_some_and(|name| name != policy) {
            return false;
        }
        let risk = &self.risk;
        let mut attributes = entry.attributes.iter().flatten();
        match &entry.limit {
            None => attributes.any(|(name, value)| {
                risk.breaks_mask(name, value) || risk.drops_route(name, value)
            }),
            Some(name) if name != limit => false,
            Some(_) if risk.ends_all => true,
            Some(_) => attributes.any(|(name, value)| {
                risk.replaces(name, value)
                    || self
                        .settings
                        .iter()
                        .any(|setting| setting.respells(name, value))
            }),
        }
    }
}

impl SettingChange {
    /// Whether a check that had this value in its key may now have one that the stored value does not match.
    fn respells(&self, attribute: &str, value: &str) -> bool {
        match self
            .name
            .split_once(" of ")
            .filter(|(_, name)| *name == attribute)
        {
            None => false,
            Some(("ipv4_prefix", _)) => !value.contains(':'),
            Some(("ipv6_prefix", _)) => value.contains(':'),
            Some(("ignore_case" | "trim", _)) => self.new.is_none() || is_mask(value),
            Some(_) => true,
        }
    }
}
