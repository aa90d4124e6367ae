//! Words the problems that members have seen with their callers: one message for each cause, whichever members saw it.

use std::collections::BTreeSet;

use tollgate_api::{ClusterWarning, WarningKind};

use super::{HealthSnapshot, group, names, warning};

pub(super) fn merge(snapshots: &[(String, HealthSnapshot)]) -> Vec<ClusterWarning> {
    let findings = snapshots.iter().flat_map(|(id, snapshot)| {
        let findings = snapshot.caller_findings.iter();
        findings.map(move |it| ((&it.kind, &it.cause), (id.as_str(), it.caller)))
    });
    let mut warnings = Vec::new();
    for ((kind, cause), seen) in group(findings) {
        let Some(kind) = WarningKind::from_name(kind) else {
            continue;
        };
        let members = Vec::from_iter(BTreeSet::from_iter(seen.iter().map(|(id, _)| *id)));
        let callers = BTreeSet::from_iter(seen.iter().map(|(_, caller)| match caller {
            Some(address) => address.to_string(),
            None => "an embedded caller".to_owned(),
        }));
        let callers = names(&Vec::from_iter(callers.iter().map(String::as_str)));
        let message = if kind == WarningKind::ProxiesNotListed {
            let middleware = match cause.as_str() {
                "" => "middleware with an inline limit".to_owned(),
                policy => format!("middleware of policy {policy}"),
            };
            format!(
                "{middleware} has no trusted proxies, so it takes each visitor's address from {callers}, as it would \
                 from any private peer, and that address earns no exemption; list your proxies in its option \
                 `trusted_proxies`, or pass an empty list if there is none"
            )
        } else if kind == WarningKind::RepeatedValues {
            format!(
                "requests are refused as invalid, because {cause}; if your clients send such requests, set \
                 `repeated` under [attributes]"
            )
        } else {
            format!(
                "checks from {callers} are rejected by {}, so their requests may go unchecked: {cause}",
                names(&members)
            )
        };
        warnings.push(warning(kind, &message, &members));
    }
    warnings
}
