//! Finds the lines of a policy file that meant something else in 0.11.0, for `tollgate node --check`.

use tollgate_limit::{PRIVATE_NETWORKS, overlap};
use toml::Spanned;

use super::{lint::MAX_WARNINGS, raw_amount::RawNumber, raw_file::RawFile};
use crate::{error::ConfigError, source::Source};

/// The files of networks must have been filled in.
pub(super) fn find(source: &Source, raw: &RawFile) -> Vec<ConfigError> {
    let steps = written_defaults(source, raw).chain(blocked_private_networks(source, raw));
    steps.take(MAX_WARNINGS).collect()
}

fn written_defaults(source: &Source, raw: &RawFile) -> impl Iterator<Item = ConfigError> {
    let tables = raw.policy.iter().map(|policy| &policy.attributes);
    let tables = std::iter::once(&raw.attributes).chain(tables);
    tables
        .filter(|table| table.exact_paths.or(raw.attributes.exact_paths).is_none())
        .flat_map(|table| table.written_path_defaults())
        .map(|(field, span)| {
            let wrong = "this default no longer keeps paths apart that a router takes as one";
            let right = "for that, write exact_paths = true once every node is upgraded; otherwise remove the line";
            source.mistake(&span, field, wrong, right)
        })
}

fn blocked_private_networks(source: &Source, raw: &RawFile) -> impl Iterator<Item = ConfigError> {
    let blocks = raw.limit.iter().map(Spanned::get_ref).filter(|limit| {
        matches!(
            limit.limit.as_ref().map(Spanned::get_ref),
            Some(RawNumber::One(0))
        )
    });
    let conditions = blocks
        .flat_map(|limit| &limit.matches.0)
        .flat_map(|table| &table.0);
    conditions.filter_map(|(attribute, values)| {
        let mut networks = values
            .get_ref()
            .lists
            .iter()
            .flat_map(|list| list.networks());
        let private = networks.find(|network| overlap(&PRIVATE_NETWORKS, **network).is_some())?;
        let wrong =
            format!("this file no longer blocks private addresses, such as those in {private}");
        let right = format!("to block them, add a limit with match.{attribute} = [\"{private}\"]");
        Some(source.mistake(&values.span(), attribute, wrong, right))
    })
}
