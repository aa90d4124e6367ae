//! Compares two versions of the limits: what changes in each, and what happens to its counts and bans.

mod overrides;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize, Serializer};
use tollgate_limit::{
    Algorithm, Alignment, HASHED_SETTING, Limit, Nanos, Policies, loses_route_parameter,
    moved_templates,
};
use utoipa::ToSchema;

use self::overrides::OverrideRisk;
use crate::duration;

/// Counts with a shorter window return too soon for their loss to matter.
const LONG_WINDOW: Nanos = Nanos::from_millis(3_600_000);
/// The settings that are part of every counter's key, besides the limit's name and key attributes.
const IDENTITY: [&str; 6] = [
    "algorithm",
    "window",
    "slices",
    "calendar",
    "time_zone",
    "ttl",
];

/// A limit in the form that `tollgate policies diff` compares. Later releases may change it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
pub struct LimitOutline {
    /// `POLICY/LIMIT`.
    pub name: String,
    /// The alternatives of each part of the key.
    pub key: Vec<Vec<KeyAttribute>>,
    /// The settings that differ from their defaults. A value that starts with `#` is a hash.
    pub settings: BTreeMap<String, String>,
    /// Whether its counts last for an hour or more.
    pub is_quota: bool,
    /// The route templates in `match`, in order; `null` before 0.12.0.
    pub templates: Option<Vec<String>>,
    /// Its policy's `ignore_case` and `trim`, and `repeated` for its key, each as `SETTING of ATTRIBUTE`.
    #[serde(default)]
    pub folds: BTreeSet<String>,
}

/// An attribute of a limit's key.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
pub struct KeyAttribute {
    pub name: String,
    /// Attributes that are counted under the same name share their counters.
    pub counted_as: String,
}

/// What an edit does to one limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LimitChange {
    /// `POLICY/LIMIT`.
    pub limit: String,
    pub change: ChangeKind,
    pub settings: Vec<SettingChange>,
    /// `None` if the old limit had no counters.
    pub counts: Option<Fate>,
    /// `None` if the old limit had no `ban`.
    pub bans: Option<Fate>,
    /// What happens to its overrides, if it has any.
    #[serde(rename = "ends_overrides", serialize_with = "is_loss")]
    pub overrides: Fate,
    /// Whether the counts of a quota, or bans, are lost.
    pub loses_state: bool,
    #[serde(skip)]
    risk: OverrideRisk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    Added,
    Removed,
    Changed,
}

/// What happens to a limit's counts, bans or overrides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    Kept,
    /// Some clients get another key, as the IPv6 ones do under a new `ipv6_prefix`.
    PartlyLost,
    Lost,
}

fn is_loss<S: Serializer>(fate: &Fate, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bool(*fate != Fate::Kept)
}

/// `None` is the default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SettingChange {
    pub name: String,
    pub old: Option<String>,
    pub new: Option<String>,
}

impl LimitOutline {
    pub fn all_of(policies: &Policies) -> Vec<Self> {
        let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
        limits.map(|limit| Self::new(limit)).collect()
    }

    pub fn new(limit: &Limit) -> Self {
        let attribute = |name: &String| KeyAttribute {
            name: name.clone(),
            counted_as: limit.counted_name(name).to_owned(),
        };
        let algorithm = limit.representative_rule().map(|rule| rule.algorithm);
        let mut settings = limit.description().settings.clone();
        let identity = algorithm.iter().flat_map(identity_of);
        settings.extend(identity.map(|(name, value)| (name.to_owned(), value)));
        let rules = limit.attribute_rules();
        let ignore_case = rules
            .ignore_case
            .iter()
            .map(|name| format!("ignore_case of {name}"));
        let trim = rules.trim.iter().map(|name| format!("trim of {name}"));
        // It cuts a credential at its commas, so the mask changes.
        let repeated = limit
            .description()
            .settings
            .keys()
            .filter(|name| name.starts_with("repeated of "));
        let mut templates = Vec::from_iter(limit.route_templates().map(str::to_owned));
        templates.dedup();
        Self {
            templates: Some(templates),
            folds: ignore_case.chain(trim).chain(repeated.cloned()).collect(),
            name: format!("{}/{}", limit.policy(), limit.name()),
            key: limit
                .key_parts()
                .map(|part| part.iter().map(attribute).collect())
                .collect(),
            settings,
            is_quota: algorithm.is_some_and(|it| it.window().span() >= LONG_WINDOW),
        }
    }

    /// A quota of which only the name is known, and identifies the counters.
    pub fn of_quota(name: String) -> Self {
        Self {
            name,
            is_quota: true,
            ..Self::default()
        }
    }

    pub fn is_metered(&self) -> bool {
        self.settings.contains_key("meter")
    }

    /// Takes from `new` what this outline cannot be compared by, if it comes from a node of 0.11.0. Returns whether it does.
    pub fn complete_from(&mut self, new: &Self) -> bool {
        if self.templates.is_some() {
            return false;
        }
        self.templates.clone_from(&new.templates);
        self.folds.clone_from(&new.folds);
        self.settings.remove("hard");
        for (name, value) in &new.settings {
            let is_hash = value.starts_with(HASHED_SETTING) && self.settings.contains_key(name);
            let is_new = name.starts_with("ignore_case of route.")
                || (name.starts_with("repeated of ") && value == "first");
            if is_hash || is_new {
                self.settings.insert(name.clone(), value.clone());
            }
        }
        true
    }

    /// What replacing this limit does. `None` if `new` is the same.
    pub fn change_to(&self, new: Option<&Self>) -> Option<LimitChange> {
        let (change, settings, counts) = match new {
            None => (ChangeKind::Removed, Vec::new(), Fate::Lost),
            Some(new) if new == self => return None,
            Some(new) => {
                let settings = self.changed_settings(new);
                let of_settings = settings.iter().map(|it| self.fate_under(it));
                let of_key = self
                    .fate_under_key(&new.key)
                    .max(self.fate_under_templates(new));
                let counts = of_settings.fold(of_key, Fate::max);
                (ChangeKind::Changed, settings, counts)
            }
        };
        let risk = OverrideRisk::new(self, new);
        let reads_key_differently = settings
            .iter()
            .any(|it| self.fate_under(it) == Fate::PartlyLost);
        let overrides = match self.has_rule() {
            true => risk.fate(reads_key_differently),
            false => Fate::Kept,
        };
        let has_ban = |limit: &Self| limit.settings.contains_key("ban");
        let bans = match new.is_some_and(has_ban) {
            true => counts,
            false => Fate::Lost,
        };
        let bans = has_ban(self).then_some(bans);
        Some(LimitChange {
            limit: self.name.clone(),
            change,
            settings,
            counts: (self.is_quota || self.has_rule()).then_some(counts),
            bans,
            overrides,
            risk,
            loses_state: (self.is_quota && counts != Fate::Kept) || bans > Some(Fate::Kept),
        })
    }

    fn has_rule(&self) -> bool {
        self.settings.contains_key("algorithm")
    }

    fn templates(&self) -> &[String] {
        self.templates.as_deref().unwrap_or_default()
    }

    fn moved_templates(&self, attribute: &str, new: &Self) -> Vec<&str> {
        moved_templates(attribute, self.templates(), new.templates())
    }

    /// The alternatives of a key's part that some path counts by now, and no longer under the templates of `new`.
    fn abandoned_alternatives<'a>(
        &self,
        part: &'a [KeyAttribute],
        new: &Self,
    ) -> Vec<&'a KeyAttribute> {
        let (old, new) = (self.templates(), new.templates());
        let mut is_overtaken = false;
        let mut abandoned = Vec::new();
        for attribute in part.iter().filter(|_| part.len() > 1) {
            if is_overtaken || loses_route_parameter(&attribute.name, old, new) {
                abandoned.push(attribute);
            }
            is_overtaken |= loses_route_parameter(&attribute.name, new, old);
        }
        abandoned
    }

    fn changed_settings(&self, new: &Self) -> Vec<SettingChange> {
        let names = BTreeSet::from_iter(self.settings.keys().chain(new.settings.keys()));
        let settings = names.into_iter().map(|name| SettingChange {
            name: name.clone(),
            old: self.settings.get(name).cloned(),
            new: new.settings.get(name).cloned(),
        });
        let key = SettingChange {
            name: "key".to_owned(),
            old: self.key_text(),
            new: new.key_text(),
        };
        let mut changed = Vec::from_iter(settings.chain([key]).filter(|it| it.old != it.new));
        changed.sort_by_key(|it| it.name != "limit");
        changed
    }

    fn key_text(&self) -> Option<String> {
        let parts = self
            .key
            .iter()
            .map(|part| Vec::from_iter(part.iter().map(|it| &*it.name)).join(" or "));
        (!self.key.is_empty()).then(|| format!("[{}]", Vec::from_iter(parts).join(", ")))
    }

    fn fate_under(&self, setting: &SettingChange) -> Fate {
        let mut key = self.key.iter().flatten();
        match setting.name.split_once(" of ") {
            None if IDENTITY.contains(&setting.name.as_str()) => Fate::Lost,
            Some((_, attribute)) if key.any(|it| it.name == attribute) => Fate::PartlyLost,
            None | Some(_) => Fate::Kept,
        }
    }

    fn fate_under_templates(&self, new: &Self) -> Fate {
        let keeps_a_template = self
            .templates()
            .iter()
            .any(|it| new.templates().contains(it));
        let fates = self.key.iter().map(|part| {
            let is_moved = |it: &KeyAttribute| !self.moved_templates(&it.name, new).is_empty();
            match part.as_slice() {
                _ if !self.abandoned_alternatives(part, new).is_empty() => Fate::PartlyLost,
                _ if !part.iter().any(is_moved) => Fate::Kept,
                [only] if only.name == "route" && !keeps_a_template => Fate::Lost,
                _ => Fate::PartlyLost,
            }
        });
        fates.fold(Fate::Kept, Fate::max)
    }

    fn fate_under_key(&self, new: &[Vec<KeyAttribute>]) -> Fate {
        if new.len() != self.key.len() {
            return Fate::Lost;
        }
        let parts = self.key.iter().zip(new).map(|(old, new)| {
            if new.starts_with(old) {
                Fate::Kept
            } else if old
                .iter()
                .any(|old| new.iter().any(|it| it.counted_as == old.counted_as))
            {
                Fate::PartlyLost
            } else {
                Fate::Lost
            }
        });
        parts.fold(Fate::Kept, Fate::max)
    }
}

fn policy_of(limit: &str) -> &str {
    limit.split('/').next().unwrap_or_default()
}

/// The values of [`IDENTITY`].
fn identity_of(algorithm: &Algorithm) -> Vec<(&'static str, String)> {
    let window = duration::render(algorithm.window().span());
    let mut settings = match algorithm {
        Algorithm::SlidingWindow(it) => vec![("window", window), ("slices", it.slices.to_string())],
        Algorithm::FixedWindow(it) => match it.alignment {
            Alignment::Epoch(_) => vec![("window", window)],
            Alignment::Calendar(unit, zone) => vec![
                ("calendar", unit.name().to_owned()),
                ("time_zone", zone.name().to_owned()),
            ],
        },
        Algorithm::Concurrency(_) => vec![("ttl", window)],
        Algorithm::SlidingLog(_) | Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            vec![("window", window)]
        }
    };
    settings.push(("algorithm", algorithm.name().to_owned()));
    settings
}

impl LimitChange {
    /// The limits that differ, by name.
    pub fn between(old: &[LimitOutline], new: &[LimitOutline]) -> Vec<Self> {
        let mut unmatched = BTreeMap::from_iter(new.iter().map(|limit| (&limit.name, limit)));
        let changed = old
            .iter()
            .filter_map(|old| old.change_to(unmatched.remove(&old.name)));
        let mut changes = Vec::from_iter(changed);
        changes.extend(unmatched.into_keys().map(|name| Self {
            limit: name.clone(),
            change: ChangeKind::Added,
            settings: Vec::new(),
            counts: None,
            bans: None,
            overrides: Fate::Kept,
            loses_state: false,
            risk: OverrideRisk::default(),
        }));
        // A block uses the templates of every limit in its policy.
        for change in changes
            .iter_mut()
            .filter(|it| !it.risk.dropped_templates.is_empty())
        {
            let policy = policy_of(&change.limit);
            let limits = new.iter().filter(|limit| policy_of(&limit.name) == policy);
            let kept = BTreeSet::from_iter(limits.flat_map(LimitOutline::templates));
            change
                .risk
                .dropped_templates
                .retain(|template| !kept.contains(template));
        }
        changes.sort_by(|one, other| one.limit.cmp(&other.limit));
        changes
    }
}

/// Such as `api/rate: 20 to 10, counts kept`, or `api/login: bans end, counts restart (window 15m to 30m)`.
impl fmt::Display for LimitChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let edit = match self.change {
            ChangeKind::Added => "added".to_owned(),
            ChangeKind::Removed => "removed".to_owned(),
            ChangeKind::Changed => {
                Vec::from_iter(self.settings.iter().map(ToString::to_string)).join(", ")
            }
        };
        let bans = self.bans.map(|fate| match fate {
            Fate::Kept => "bans kept",
            Fate::PartlyLost => "some bans end",
            Fate::Lost => "bans end",
        });
        let counts = self.counts.map(|fate| match fate {
            Fate::Kept => "counts kept",
            Fate::PartlyLost => "some counts restart",
            Fate::Lost if self.change == ChangeKind::Removed => "counts end",
            Fate::Lost => "counts restart",
        });
        let overrides = match self.overrides {
            Fate::Kept => None,
            Fate::PartlyLost => Some("some overrides may end"),
            Fate::Lost => Some("any overrides end"),
        };
        let blocks = self.risk.blocks_text();
        let fates = [bans, counts, overrides, blocks.as_deref()];
        let fates = Vec::from_iter(fates.into_iter().flatten()).join(", ");
        let limit = &self.limit;
        match self.bans.max(self.counts) {
            None => write!(f, "{limit}: {edit}"),
            Some(Fate::Kept) => write!(f, "{limit}: {edit}, {fates}"),
            Some(Fate::PartlyLost | Fate::Lost) => write!(f, "{limit}: {fates} ({edit})"),
        }
    }
}

impl fmt::Display for SettingChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_hash = |value: &str| value.starts_with(HASHED_SETTING);
        match (&self.name, self.old.as_deref(), self.new.as_deref()) {
            (name, _, None) if name == "meter" => {
                f.write_str("meter removed: usage is no longer billed")
            }
            (name, _, None) => write!(f, "{name} removed"),
            (name, None, Some(new)) if is_hash(new) => write!(f, "{name} added"),
            (name, Some(_), Some(new)) if is_hash(new) => write!(f, "{name} changed"),
            (name, None, Some(new)) => write!(f, "{name} set to {new}"),
            (name, Some(old), Some(new)) if name == "limit" => write!(f, "{old} to {new}"),
            (name, Some(old), Some(new)) => write!(f, "{name} {old} to {new}"),
        }
    }
}
