//! Warns of files of networks that load, but match callers that their author did not mean.

use std::{collections::BTreeSet, iter};

use ipnet::IpNet;
use tollgate_limit::{is_private, parse_network};
use toml::Spanned;

use super::{Warning, conditions};
use crate::policy_file::{limit::RawLimit, raw_amount::RawNumber};

/// Published blocklists include the private ranges, which hold a deployment's own probes and offices.
pub(super) fn blocked_private_range(limit: &RawLimit, limits: &[&RawLimit]) -> Option<Warning> {
    if *limit.limit.as_ref()?.get_ref() != RawNumber::One(0) {
        return None;
    }
    let exemptions = limits.iter().filter(|other| other.is_unlimited());
    let tables = exemptions
        .flat_map(|other| &other.matches.0)
        .chain(&limit.except.0);
    let spared = tables.filter_map(|table| table.0.get("ip"));
    let spared = Vec::from_iter(spared.map(Spanned::get_ref));
    let written = spared.iter().flat_map(|values| &values.texts);
    let written: BTreeSet<_> = written.filter_map(|text| parse_network(text)).collect();
    let is_spared = |network: IpNet| {
        let mut lists = spared.iter().flat_map(|values| &values.lists);
        written.contains(&network) || lists.any(|list| list.lists(&network))
    };
    let is_blocked = |network: &&IpNet| {
        (is_private(network.network()) || is_private(network.broadcast()))
            && !iter::successors(Some(**network), IpNet::supernet).any(is_spared)
    };
    conditions(limit)
        .filter(|(field, ..)| *field == "match")
        .find_map(|(field, _, values)| {
            let lists = values.get_ref().lists.iter();
            let network = lists
                .filter_map(|list| list.networks().iter().find(is_blocked))
                .min()?;
            let text = format!(
                "this blocks private addresses, which may be your own proxies or services; \
                 remove {network} from the file, or write except = {{ ip = [\"{network}\"] }}"
            );
            Some((values.span(), field, text))
        })
}
