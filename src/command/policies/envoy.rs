//! `tollgate policies check --envoy`: validates a folder and explains which rule a descriptor matches.

use tollgate_config::EnvoyTexts;
use tollgate_envoy::{Config, Entry, Match};

use crate::{
    arguments::PoliciesCheckArguments,
    command::{Exit, Failure},
    output,
};

pub(super) fn check(arguments: &PoliciesCheckArguments) -> Result<Exit, Failure> {
    let (config, skipped) =
        EnvoyTexts::read(&arguments.file)?.parse_and_report(arguments.merge_domains)?;
    if arguments.domain.is_none() && !arguments.attributes.is_empty() {
        return Err(Failure::Usage(
            "descriptor entries require --domain".to_owned(),
        ));
    }
    let mut warnings: Vec<_> = skipped
        .iter()
        .map(|file| format!("skipping {}", file.error))
        .collect();
    if config.domains().len() == 0 && warnings.is_empty() {
        warnings.push(format!("{} has no files", arguments.file.display()));
    }
    if !warnings.is_empty() {
        return Err(Failure::Usage(warnings.join("\n")));
    }
    let rules = config.domains().flat_map(|domain| domain.rules());
    let limits = rules.filter(|rule| rule.rate_limit.is_some()).count();
    output::line(format_args!(
        "{}: valid; limits: {limits}, domains: {}",
        arguments.file.display(),
        config.domains().len()
    ))?;
    if let Some(domain) = &arguments.domain {
        let entries: Vec<_> = arguments
            .attributes
            .iter()
            .cloned()
            .map(|(key, value)| Entry::new(key, value))
            .collect();
        output::line(explain(&config, domain, &entries).escape_debug())?;
    }
    Ok(Exit::Done)
}

fn explain(config: &Config, name: &str, entries: &[Entry]) -> String {
    let Some(domain) = config.domain(name.as_bytes()) else {
        let known: Vec<_> = config.domains().map(|domain| domain.name()).collect();
        return format!(
            "no limit: unknown domain `{name}`; configured: {}",
            known.join(", ")
        );
    };
    let (matched, rest) = match domain.find(entries) {
        Ok(found) => return describe(&found),
        Err(miss) => entries.split_at(miss.matched),
    };
    match (domain.find(matched), rest.first()) {
        (_, None) => "no limit: the descriptor has no entries".to_owned(),
        (Ok(parent), Some(entry)) => format!(
            "no limit: no rule under `{}` matches `{entry}`",
            parent.rule.path
        ),
        (Err(_), Some(entry)) => format!("no limit: no top-level rule matches `{entry}`"),
    }
}

fn describe(found: &Match<'_>) -> String {
    let path = &found.rule.path;
    let Some(limit) = &found.rule.rate_limit else {
        return format!("no limit: rule `{path}` has no rate_limit");
    };
    let mut facts = vec![match limit.unit {
        Some(unit) => format!(
            "{} per {}",
            limit.requests_per_unit,
            unit.name().to_lowercase()
        ),
        None => "unlimited".to_owned(),
    }];
    facts.extend(
        (!limit.name.is_empty())
            .then(|| format!("named `{}`", String::from_utf8_lossy(&limit.name))),
    );
    facts.extend(
        limit
            .replaces
            .iter()
            .map(|name| format!("replaces `{}`", String::from_utf8_lossy(name))),
    );
    facts.extend(
        found
            .shared
            .iter()
            .map(|(_, pattern)| format!("shared by all of `{pattern}`")),
    );
    facts.extend(limit.shadow_mode.then(|| "shadow mode".to_owned()));
    facts.extend(limit.quota_mode.then(|| "quota mode".to_owned()));
    format!("rule `{path}`: {}", facts.join(", "))
}
