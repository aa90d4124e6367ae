//! The `[[policy]]` tables: response headers, statuses and refusal texts for each policy.

use std::{collections::BTreeMap, sync::Arc};

use http::StatusCode;
use tollgate_api::{HeaderFamilies, RefusalStyle};
use tollgate_limit::Fingerprint;
use toml::Spanned;

use super::{
    NetworkFiles, PolicyFolder, PolicyText, RejectedFile, lint::MAX_WARNINGS, raw_file::RawPolicy,
};
use crate::{error::ConfigError, raw::Whole, source::Source};

/// How the decisions of one policy are reported over HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PolicySettings {
    /// The families of rate limit headers that responses carry.
    pub headers: HeaderFamilies,
    /// The status, 400 to 599, that a proxy gets for a refused request.
    pub deny_status: StatusCode,
    /// The status, 400 to 599, that a proxy gets for a check that `fallback = "deny"` refused.
    pub undecided_status: StatusCode,
}

impl Default for PolicySettings {
    fn default() -> Self {
        Self {
            headers: HeaderFamilies::default(),
            deny_status: StatusCode::TOO_MANY_REQUESTS,
            // A proxy would take a 5xx for a failed node.
            undecided_status: StatusCode::TOO_MANY_REQUESTS,
        }
    }
}

/// The settings of all policies. At most one entry for each policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    by_policy: BTreeMap<String, PolicySettings>,
    refusal_styles: BTreeMap<String, Arc<RefusalStyle>>,
    pub(super) warnings: Vec<ConfigError>,
    /// Advice on limits that may well work as intended; at most 100.
    pub notes: Vec<ConfigError>,
    /// The lines that meant something else in the previous release; at most 100.
    pub upgrade_steps: Vec<ConfigError>,
    /// The file that the policies came from, if that was no folder.
    pub(super) single_file: Option<PolicyText>,
    /// The files that the policies came from, if that was a folder.
    pub folder: Option<PolicyFolder>,
    /// The files of networks that the policies were compiled with.
    pub networks: NetworkFiles,
    pub rejected_at_startup: Vec<RejectedFile>,
}

impl Settings {
    /// The settings of `policy`, or the defaults if it has no `[[policy]]` table.
    #[must_use]
    pub fn of(&self, policy: &str) -> PolicySettings {
        self.by_policy.get(policy).copied().unwrap_or_default()
    }

    /// `None` unless the policy sets `refusal_message` or `refusal_page`.
    #[must_use]
    pub fn refusal_style(&self, policy: &str) -> Option<&Arc<RefusalStyle>> {
        self.refusal_styles.get(policy)
    }

    /// The parts of the file that are valid but probably do not work as intended; at most 100.
    #[must_use]
    pub fn warnings(&self) -> &[ConfigError] {
        &self.warnings
    }

    /// The fingerprint of a policy's headers, statuses and refusal text.
    pub(super) fn fingerprint(&self, policy: &str) -> Fingerprint {
        let PolicySettings {
            headers,
            deny_status,
            undecided_status,
        } = self.of(policy);
        Fingerprint::new()
            .texts(headers.names())
            .number(deny_status.as_u16())
            .number(undecided_status.as_u16())
            .each(self.refusal_style(policy), |all, style| {
                all.texts(&style.message).number(style.has_page)
            })
    }

    /// Adds the settings of another file.
    pub(super) fn extend(&mut self, other: Self) {
        self.by_policy.extend(other.by_policy);
        self.networks.extend(other.networks);
        self.refusal_styles.extend(other.refusal_styles);
        self.warnings.extend(other.warnings);
        self.warnings.truncate(MAX_WARNINGS);
        self.notes.extend(other.notes);
        self.notes.truncate(MAX_WARNINGS);
        self.upgrade_steps.extend(other.upgrade_steps);
        self.upgrade_steps.truncate(MAX_WARNINGS);
    }

    pub(super) fn compile(source: &Source, raw: Vec<RawPolicy>) -> Result<Self, ConfigError> {
        let mut by_policy = BTreeMap::new();
        let mut refusal_styles = BTreeMap::new();
        for policy in raw {
            let (name, span) = (policy.name.get_ref().clone(), policy.name.span());
            let style = RefusalStyle {
                message: message_of(source, policy.refusal_message)?,
                has_page: policy.refusal_page,
            };
            if style.has_page || style.message.is_some() {
                refusal_styles.insert(name.clone(), Arc::new(style));
            }
            let default = PolicySettings::default();
            let settings = PolicySettings {
                headers: families_of(source, policy.headers)?,
                deny_status: status_of(
                    source,
                    "deny_status",
                    policy.deny_status,
                    default.deny_status,
                )?,
                undecided_status: status_of(
                    source,
                    "undecided_status",
                    policy.undecided_status,
                    default.undecided_status,
                )?,
            };
            if by_policy.insert(name.clone(), settings).is_some() {
                let right = "write one [[policy]] for each";
                let wrong = format!("policy {name:?} appears twice");
                return Err(source.mistake(&span, "name", wrong, right));
            }
        }
        Ok(Self {
            by_policy,
            refusal_styles,
            ..Self::default()
        })
    }
}

fn families_of(
    source: &Source,
    raw: Option<Vec<Spanned<String>>>,
) -> Result<HeaderFamilies, ConfigError> {
    let Some(names) = raw else {
        return Ok(HeaderFamilies::default());
    };
    let alone = names.len() == 1;
    let mut families = HeaderFamilies::NONE;
    for name in names {
        if alone && name.get_ref() == "none" {
            break;
        }
        families = families.with_name(name.get_ref()).map_err(|error| {
            let right =
                "list x-ratelimit and one of draft-6, draft-7, draft-10 and draft-12, or only none";
            source.mistake(&name.span(), "headers", error.to_string(), right)
        })?;
    }
    Ok(families)
}

pub(super) fn message_of(
    source: &Source,
    raw: Option<Spanned<String>>,
) -> Result<Option<String>, ConfigError> {
    let Some(raw) = raw else {
        return Ok(None);
    };
    let message = raw.get_ref().trim();
    let length = message.chars().count();
    let wrong = if message.contains(char::is_control) {
        "the message has a line break or another control character".to_owned()
    } else if (1..=RefusalStyle::MAX_MESSAGE_CHARS).contains(&length) {
        return Ok(Some(message.to_owned()));
    } else {
        format!("the message has {length} characters")
    };
    let right = "write one line of 1 to 300 characters";
    Err(source.mistake(&raw.span(), "refusal_message", wrong, right))
}

fn status_of(
    source: &Source,
    field: &str,
    raw: Option<Spanned<Whole>>,
    default: StatusCode,
) -> Result<StatusCode, ConfigError> {
    let Some(raw) = raw else {
        return Ok(default);
    };
    let number = raw.get_ref().0;
    let status = u16::try_from(number).ok().and_then(|number| {
        let status = StatusCode::from_u16(number).ok()?;
        (400..600).contains(&number).then_some(status)
    });
    status.ok_or_else(|| {
        let wrong = format!("{number} is not an error status");
        source.mistake(&raw.span(), field, wrong, "from 400 to 599")
    })
}
