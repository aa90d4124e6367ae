//! `tollgate policies check`: validates a policy file, and shows which limits apply to a request.

mod diff;
mod envoy;
mod explain;
mod show;

use std::{borrow::Cow, path::Path};

use tollgate_config::{FolderTexts, PolicyFile, PolicyFolder};
use tollgate_limit::{Attributes, HashKey, Policies, Policy, RequestSource, client_address};

use self::explain::Explanation;
pub(super) use self::{
    diff::{diff, running_limits},
    show::{rule_details, rule_text, show},
};
use super::{Exit, Failure};
use crate::{arguments::PoliciesCheckArguments, output};

pub(super) fn check(arguments: &PoliciesCheckArguments) -> Result<Exit, Failure> {
    if arguments.envoy {
        return envoy::check(arguments);
    }
    let file = load(&arguments.file)?;
    describe(&file, arguments)?;
    match file.settings.warnings() {
        [] => Ok(Exit::Done),
        _ => Err(Failure::Usage(format!(
            "{} has warnings; if one is about an attribute that your service passes itself, list that in \
             `from_caller` under [attributes]",
            arguments.file.display()
        ))),
    }
}

/// Prints a summary, and how each limit treats the given request.
fn describe(file: &PolicyFile, arguments: &PoliciesCheckArguments) -> Result<(), Failure> {
    let mut given = Attributes::new();
    for (name, value) in &arguments.attributes {
        if arguments.as_given || !name.starts_with("header.") {
            // A request may have any value, so only its names are validated.
            let value = if arguments.as_given {
                value.as_str()
            } else {
                ""
            };
            let added = given.insert(name.as_str(), value);
            added.map_err(|error| Failure::Usage(error.to_string()))?;
        }
    }
    let policies = sorted(&file.policies);
    let limits: usize = policies
        .iter()
        .map(|(_, policy)| policy.limits().len())
        .sum();
    let path = arguments.file.display();
    if limits == 0 {
        output::line(format_args!(
            "{path}: valid, but without any [[limit]]: nothing is limited"
        ))?;
        return Ok(());
    }
    let state = if file.settings.warnings().is_empty() {
        "valid"
    } else {
        "loads"
    };
    output::line(format_args!(
        "{path}: {state}; limits: {limits}, policies: {}",
        policies.len()
    ))?;
    print_notes(file);
    if arguments.attributes.is_empty() {
        return Ok(());
    }
    for (name, policy) in policies {
        let attributes = if arguments.as_given {
            given.clone()
        } else {
            request_attributes(policy, &arguments.attributes)
        };
        for limit in policy.limits() {
            let explanation = Explanation::of(policy, limit, &attributes);
            output::line(format_args!("{name}/{}: {explanation}", limit.name()))?;
            if matches!(explanation, Explanation::Applies { .. })
                && let Some(effect) = limit.effect_of_ambiguity(&attributes)
            {
                output::note(format_args!(
                    "info: {name}/{}: the path is ambiguous, so {effect}; servers differ in how they read %2F, .. and ;",
                    limit.name()
                ));
            }
            if let Some(tier) = limit.match_snapshot().miscased {
                output::note(format_args!("warning: {tier}"));
            }
        }
    }
    Ok(())
}

/// Writes info-level messages on limits that may well work as intended to standard error.
fn print_notes(file: &PolicyFile) {
    for note in &file.settings.notes {
        output::note(format_args!("info: {note}"));
    }
    for limit in file.policies.iter().flat_map(|(_, policy)| policy.limits()) {
        if limit.is_metered() && limit.fair_share().is_some() && !limit.meters_tenants() {
            output::note(format_args!(
                "info: {}/{} reports the usage of all its tenants together; to bill each, write meter_tenants = true",
                limit.policy(),
                limit.name()
            ));
        }
    }
}

/// Loads a file or folder and prints its warnings. Fails with the errors of all files that a node would reject.
pub(super) fn load(path: &Path) -> Result<PolicyFile, Failure> {
    // The hash key affects neither fingerprints nor which limits apply.
    let hash_key = &HashKey::new([0; 16]);
    if !path.is_dir() {
        return Ok(PolicyFile::load(path, hash_key).inspect(print_warnings)?);
    }
    let texts = FolderTexts::read(path)?;
    let (folder, rejected) = PolicyFolder::default().updated(&texts);
    let file = folder.compile(&texts, hash_key).inspect(print_warnings)?;
    if rejected.is_empty() {
        return Ok(file);
    }
    let errors = Vec::from_iter(rejected.iter().map(|file| file.error.to_string())).join("\n");
    Err(Failure::Usage(format!(
        "{errors}\na node rejects each of these files, and runs its last good version if it has one"
    )))
}

/// Writes the warnings of a policy file to standard error.
pub(super) fn print_warnings(file: &PolicyFile) {
    for warning in file.settings.warnings() {
        output::note(format_args!("warning: {warning}"));
    }
}

/// The attributes that forward-auth derives from a request with these fields.
fn request_attributes<'a>(policy: &'a Policy, fields: &'a [(String, String)]) -> Attributes<'a> {
    let values = |field: &str| -> Vec<Cow<'a, str>> {
        let is_header = field.starts_with("header.");
        let found = fields
            .iter()
            .filter(|(name, _)| name == field || (is_header && name.eq_ignore_ascii_case(field)));
        found.map(|(_, value)| value.into()).collect()
    };
    let rules = policy.attribute_rules();
    let header = rules.hops_header();
    let client = client_address(header, values(&format!("header.{header}")), |it| {
        it.is_loopback()
    });
    rules.extract_from(RequestSource::Proxy, policy.attributes(), |field| {
        let forwarded = client.clone().filter(|_| field == "ip");
        values(field).into_iter().chain(forwarded.map(Cow::Owned))
    })
}

fn sorted(policies: &Policies) -> Vec<(&str, &Policy)> {
    let mut sorted: Vec<_> = policies.iter().collect();
    sorted.sort_unstable_by_key(|(name, _)| *name);
    sorted
}
