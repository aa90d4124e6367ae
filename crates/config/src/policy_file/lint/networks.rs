//! Warns of files of networks that load, but match callers that their author did not mean.

use std::{collections::BTreeSet, iter};

use ipnet::IpNet;
use tollgate_limit::{is_private, parse_network};

use super::{Warning, conditions};
use crate::{
    network_list::truncated_network,
    policy_file::{network_files::NetworkFiles, raw_amount::RawNumber, raw_limit::RawLimit},
};

pub(super) fn truncated_files(
    limit: &RawLimit,
    files: &NetworkFiles,
) -> impl Iterator<Item = Warning> {
    conditions(limit).flat_map(|(field, _, values)| {
        let named = files.texts().filter(|(name, _)| values.get_ref().files.iter().any(|it| it == name));
        named.filter_map(move |(name, text)| {
            let network = truncated_network(text)?;
            let text = format!("the last line of {name:?} looks cut off, and matches all of {network}; download the file again");
            Some((values.span(), field, text))
        })
    })
}

/// Published blocklists include the private ranges, which hold a deployment's own probes and offices.
pub(super) fn blocked_private_range(limit: &RawLimit, limits: &[&RawLimit]) -> Option<Warning> {
    if *limit.limit.as_ref()?.get_ref() != RawNumber::One(0) {
        return None;
    }
    let exemptions = limits.iter().filter(|other| other.is_unlimited());
    let tables = exemptions
        .flat_map(|other| &other.matches.0)
        .chain(&limit.except.0);
    let texts = tables
        .filter_map(|table| table.0.get("ip"))
        .flat_map(|values| &values.get_ref().texts);
    let spared: BTreeSet<_> = texts.filter_map(|text| parse_network(text)).collect();
    let is_blocked = |network: &IpNet| {
        (is_private(network.network()) || is_private(network.broadcast()))
            && !iter::successors(Some(*network), IpNet::supernet).any(|it| spared.contains(&it))
    };
    conditions(limit)
        .filter(|(field, _, values)| *field == "match" && !values.get_ref().files.is_empty())
        .find_map(|(field, _, values)| {
            let texts = values.get_ref().texts.iter();
            let network = texts
                .filter_map(|text| parse_network(text))
                .find(is_blocked)?;
            let text = format!(
                "this blocks private addresses, which may be your own proxies or services; \
                 remove {network} from the file, or write except = {{ ip = [\"{network}\"] }}"
            );
            Some((values.span(), field, text))
        })
}
