//! Warnings that only the response to a change has. Each has the form `CAUSE; DETAIL`, and only the detail varies
//! between overrides, so that an import can group them.

use ipnet::IpNet;
use tollgate_limit::{Nanos, Override, OverrideChange, TierNumber, parse_network};

use crate::duration;

/// Describes what a change replaced, unless that had the same effect and note.
pub(super) fn replaced(change: &OverrideChange) -> Option<String> {
    if change.is_prolonged {
        return Some(
            "an earlier block lasts longer, and stays as it is; to shorten it, pass --replace"
                .to_owned(),
        );
    }
    let (old, new) = (change.replaced.as_ref()?, &change.entry);
    if (old.value, old.expires_at_ms, &old.note) == (new.value, new.expires_at_ms, &new.note) {
        return None;
    }
    let (kind, value) = match old.value {
        _ if old.is_block() => ("block", String::new()),
        TierNumber::Units(units) => ("override", format!("{units}, ")),
        TierNumber::Unlimited => ("override", "unlimited, ".to_owned()),
    };
    let lifetime = old.expires_at_ms.map_or_else(
        || "permanent".to_owned(),
        |at| {
            format!(
                "to expire in {}",
                duration::render_rounded(Nanos::from_millis(at.saturating_sub(new.set_at_ms)))
            )
        },
    );
    let note = match old.note.as_str() {
        "" => String::new(),
        note => format!(", with the note {note:?}"),
    };
    let ends_sooner = new
        .expires_at_ms
        .is_some_and(|at| old.expires_at_ms.is_none_or(|it| at < it));
    let afterwards = match (old.id == new.id, ends_sooner) {
        (true, true) => ", and does not return when the new one expires",
        (true, false) => "",
        (false, _) => {
            ", names the key in another form, and applies again if the new one ends first"
        }
    };
    Some(format!(
        "this replaces an earlier {kind}; that was {value}{lifetime}{note}{afterwards}"
    ))
}

/// Warns of a block of nothing but a network that has a trusted proxy.
pub(super) fn trusted_proxy(block: &Override, proxies: &[IpNet]) -> Option<String> {
    let [only] = block.attributes.as_slice() else {
        return None;
    };
    let network = parse_network(&only.value).filter(|_| block.is_block() && only.name == "ip")?;
    let proxy = proxies
        .iter()
        .find(|it| it.contains(&network) || network.contains(*it))?;
    Some(format!(
        "`ip`: this blocks a trusted proxy, and so every request that it passes on without a client's address; \
         {network} overlaps {proxy}"
    ))
}
