//! Converts the values that an operator types into an override, so that they match the values of rate limit checks.
//!
//! There are three conversions:
//!
//! - `http` spells a value as the node would read it from an HTTP request: `Example.org:80` becomes `example.org`.
//! - `canonical` applies the policy's settings, as is done to every check: under `ignore_case`, `Bob` becomes `bob`.
//! - `mask` hides a credential behind its last characters and a keyed hash: `***0001#fbaafe90c1d2e3f4`.
//!
//! They are applied at two times. [`stored_form`] runs once, when the operator sets the override. [`lookup_form`] runs
//! whenever a node adds the stored override to its lookup tables, so it follows a reload that changes the settings.
//!
//! | [`Kind`] of value | Stored form | A check matches if |
//! | --- | --- | --- |
//! | Text in a key | `canonical(typed)` | its canonical value is `canonical(stored)` or `canonical(http(stored))` |
//! | Text in a block | `typed` | its canonical value is `canonical(stored)` or `canonical(http(stored))` |
//! | Credential | `mask(canonical(http(typed)))` | its canonical value has the stored mask |
//! | Mask, copied from a report | `typed` | its canonical value has the stored mask |
//! | Address or network in a block | `typed`, without host bits | its address is in the stored network |

use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use super::OverrideAttribute;
use crate::{
    key::HashKey,
    policy::{Limit, Policy, attribute_reader::AttributeReader, parse_network},
    request::{AttributeRules, credential_masks::Mask, headers, is_credential, path},
};

/// What a value is part of.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    /// A key of this limit.
    Key(&'a Limit),
    /// A block in this policy.
    Block(&'a Policy),
}

impl<'a> Target<'a> {
    fn rules(self) -> &'a AttributeRules {
        match self {
            Self::Key(limit) => limit.attribute_rules(),
            Self::Block(policy) => policy.attribute_rules(),
        }
    }

    fn canonical(self, name: &str, value: &str) -> String {
        match self {
            // A limit also turns an address into the network that it counts by, such as an IPv6 /64.
            Self::Key(limit) => limit.counted_value(name, value).into_owned(),
            Self::Block(policy) => canonical(name, value, policy.attribute_rules()),
        }
    }
}

/// A row of the table at the top of this file.
#[derive(Clone, Copy)]
enum Kind<'a> {
    /// Stored in canonical form, so that all spellings of a key share one override, as they share one counter.
    KeyText,
    /// Stored as typed, because one block may cover several policies that disagree about the canonical form.
    BlockText,
    /// Fully converted before it is stored, because a mask cannot be converted later.
    Credential,
    /// Stands for a credential that the operator knows only from a report.
    Mask(Mask<'a>),
    /// Never masked, even if the policy masks addresses, because matching needs the network's bits.
    BlockNetwork(IpNet),
}

impl<'a> Kind<'a> {
    fn of(name: &str, typed: &'a str, target: Target<'_>) -> Self {
        let rules = target.rules();
        let network = parse_network(typed).filter(|_| rules.is_address(name));
        // An export still has the mask of a credential that `unmask` has since made readable.
        let mask = Mask::parse(typed).filter(|_| rules.is_masked(name) || is_credential(name));
        match (target, network, mask) {
            (Target::Block(_), Some(network), _) => Self::BlockNetwork(network),
            (_, _, Some(mask)) => Self::Mask(mask),
            _ if rules.is_masked(name) => Self::Credential,
            (Target::Block(_), None, None) => Self::BlockText,
            (Target::Key(_), _, None) => Self::KeyText,
        }
    }
}

/// The attribute as nodes store, replicate and list it.
pub(super) fn stored_form(
    name: &str,
    typed: &str,
    target: Target<'_>,
    hash_key: &HashKey,
) -> OverrideAttribute {
    let kind = Kind::of(name, typed, target);
    let value = match kind {
        Kind::KeyText => target.canonical(name, typed),
        Kind::BlockText => typed.to_owned(),
        Kind::Credential => {
            let credential = target.canonical(name, &http(name, typed, target.rules()));
            Mask::of(&credential, hash_key).to_string()
        }
        Kind::Mask(mask) => mask.to_string(),
        // A single address is written without `/32` or `/128`.
        Kind::BlockNetwork(it) if it.prefix_len() == it.max_prefix_len() => it.addr().to_string(),
        Kind::BlockNetwork(network) => network.to_string(),
    };
    let is_masked = matches!(kind, Kind::Credential | Kind::Mask(_));
    OverrideAttribute::new(name.to_owned(), value, is_masked)
}

/// Whether `typed` is a spelling of a stored value. A credential and both lengths of its mask count as spellings.
pub(super) fn is_spelling_of(
    typed: &str,
    stored: &OverrideAttribute,
    target: Target<'_>,
    hash_key: &HashKey,
) -> bool {
    let (name, stored_value) = (stored.name.as_str(), stored.value.as_str());
    let spelled = |value: &str| target.canonical(name, &http(name, value, target.rules()));
    if let Some(mask) = Mask::parse(stored_value).filter(|_| stored.is_masked) {
        let credential = spelled(typed);
        let given = Mask::parse(typed).unwrap_or_else(|| Mask::of(&credential, hash_key));
        return given == mask || given.short() == mask || given == mask.short();
    }
    match Kind::of(name, typed, target) {
        Kind::BlockNetwork(network) => parse_network(stored_value) == Some(network),
        Kind::KeyText | Kind::BlockText | Kind::Credential | Kind::Mask(_) => {
            spelled(typed) == spelled(stored_value)
        }
    }
}

/// Text has two lookup forms, because checks come from two sources.
#[derive(Clone, Copy)]
pub(super) enum Spelling {
    /// A caller of the check API may pass a value just as the operator typed it.
    Stored,
    /// The node reads the values of a proxy's check from an HTTP request.
    Http,
}

/// A canonical value that matches this `stored` text. `limit` is the limit that reads the checks' values.
pub(super) fn lookup_form(name: &str, stored: &str, spelling: Spelling, limit: &Limit) -> String {
    let spelled = match spelling {
        Spelling::Stored => stored,
        Spelling::Http => &http(name, stored, limit.attribute_rules()),
    };
    limit.counted_value(name, spelled).into_owned()
}

/// Whether the stored mask would miss a caller that passes the credential as the operator typed it. A credential is
/// stored only in its HTTP spelling, so `bearer x` gets the mask of `Bearer x`.
pub(super) fn is_respelled_before_masking(name: &str, typed: &str, rules: &AttributeRules) -> bool {
    canonical(name, typed, rules) != canonical(name, &http(name, typed, rules), rules)
}

pub(super) fn canonical(name: &str, value: &str, rules: &AttributeRules) -> String {
    let reader = AttributeReader::new(name, rules);
    reader.canonicalize(value).into_owned()
}

/// Spells a value as it appears among the attributes of an HTTP request.
fn http(name: &str, value: &str, rules: &AttributeRules) -> String {
    match name.split_once('.') {
        // `normalize` does not cut off a query. If it did, a block on `/a?x=1` would refuse every request for `/a`.
        None if name == "path" && !rules.raw_path => path::normalize(value).into_owned(),
        None if name == "host" => headers::host(value).into_owned(),
        None if name == "method" => headers::method(value).into_owned(),
        // A route parameter, such as `id` in `/users/{id}`, is cut out of the request's canonical path. So it is
        // spelled like that path: `josé` becomes `jos%C3%A9`, and `Bob` becomes `bob` if the path ignores case.
        Some(("route", _)) => {
            let path = canonical("path", &http("path", &format!("/{value}"), rules), rules);
            path.trim_prefix('/').to_owned()
        }
        Some(("header", _)) if headers::is_authorization(name) => {
            headers::authorization(value).into_owned()
        }
        Some(("header", _)) => value.trim().to_owned(),
        Some(("query" | "cookie", _)) => percent_decode_str(value).decode_utf8_lossy().into(),
        Some(_) | None => value.to_owned(),
    }
}
