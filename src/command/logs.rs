//! Connects the log options of `backtest` and `replay` to the log reader.

use std::{borrow::Cow, path::Path};

use indicatif::ProgressBar;
use tollgate_limit::{CostSource, Policy};

use super::Failure;
use crate::{
    access_log::{ClientResolver, LogError, LogSet, ReadOptions, whole_number},
    arguments::{LogMapping, MoreLogs},
};

/// Opens the logs that `--log` names.
pub(super) fn open(
    first: &Path,
    more: &MoreLogs,
    mapping: &LogMapping,
    mut options: ReadOptions,
    progress: &ProgressBar,
) -> Result<LogSet, LogError> {
    options.renames.clone_from(&mapping.renames);
    let paths = [&[first.to_owned()], more.0.as_slice()].concat();
    let mut logs = LogSet::new(&paths, options, progress)?;
    if let Some(header) = &mapping.client_ip_header {
        logs.require_client_header(header);
    }
    Ok(logs)
}

/// The resolver for a policy whose `client_ip_header` setting is `configured`.
pub(super) fn client_resolver(mapping: &LogMapping, configured: Option<&str>) -> ClientResolver {
    if mapping.as_given {
        return ClientResolver::as_given();
    }
    ClientResolver::new(
        mapping.client_ip_header.as_deref().or(configured),
        &mapping.trusted_proxies,
    )
}

/// A logged value as `policy` should see it: exports write a cost of 12 as `12.0`.
pub(super) fn field_value<'a>(policy: Option<&Policy>, name: &str, value: &'a str) -> Cow<'a, str> {
    let mut limits = policy.into_iter().flat_map(Policy::limits);
    let is_cost =
        limits.any(|limit| matches!(limit.cost_source(), CostSource::Attribute(it) if it == name));
    is_cost
        .then(|| whole_number(value))
        .flatten()
        .unwrap_or(value)
        .into()
}

impl From<LogError> for Failure {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Invalid(message) => Self::Usage(message),
            LogError::System(message) => Self::Runtime(message),
        }
    }
}
