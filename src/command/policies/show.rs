//! `tollgate policies show`: prints the limits that a running node has loaded.

use tollgate_api::body::{LoadedLimitBody, PoliciesBody, RuleBody};
use tollgate_logs::format::{grouped, printable};

use crate::{
    arguments::PoliciesShowArguments,
    command::{
        Exit, Failure,
        operator::{Target, note_missing_policies, parse, print_json},
    },
    http_client::Call,
    output,
};

pub(in crate::command) async fn show(arguments: PoliciesShowArguments) -> Result<Exit, Failure> {
    let target = Target::new(&arguments.connection)?;
    let response = target.send(Call::read("/v1/policies")).await?;
    let body: PoliciesBody = parse(&response)?;
    note_missing_policies(body.lacks_policy_files);
    if arguments.json {
        print_json(&response)?;
    } else if body.limits.is_empty() {
        output::line("this node has no policies")?;
    } else {
        for line in body.limits.iter().flat_map(describe) {
            output::line(printable(&line))?;
        }
    }
    Ok(Exit::Done)
}

/// A rule in words, such as `20 per minute`.
pub(in crate::command) fn rule_text(rule: Option<&RuleBody>) -> String {
    let Some(rule) = rule else {
        return "unlimited".to_owned();
    };
    let summary = printable(&rule.summary);
    let terms = summary.split(", ").map(|term| {
        let size = term.split_once(' ');
        size.and_then(|(word, size)| Some(format!("{word} {}", grouped(size.parse().ok()?))))
            .unwrap_or_else(|| term.to_owned())
    });
    let terms = Vec::from_iter(terms).join(", ");
    let shadow = if rule.shadow { " (shadow)" } else { "" };
    format!("{} {terms}{shadow}", grouped(rule.limit))
}

/// The lines that [`rule_text`] leaves out.
pub(in crate::command) fn rule_details(rule: &RuleBody) -> impl Iterator<Item = String> {
    let details = [("costs", &rule.costs), ("statuses", &rule.statuses)].into_iter();
    details.filter_map(|(name, text)| Some(format!("{name}: {}", printable(text.as_ref()?))))
}

fn describe(limit: &LoadedLimitBody) -> Vec<String> {
    let name = format!("{}/{}", limit.policy, limit.name);
    let mut lines = vec![if limit.exempts {
        format!("{name}: exempts from the whole policy")
    } else {
        let key = Vec::from_iter(limit.key_parts().map(|names| names.join(" or ")));
        let scope = match key.as_slice() {
            [] => "for all callers together".to_owned(),
            key => format!("for each {}", key.join(", ")),
        };
        format!("{name}: {scope}, {}", rule_text(limit.rule.as_ref()))
    }];
    if let Some(rule) = &limit.rule {
        lines.push(format!("  algorithm: {}", rule.algorithm));
        lines.extend(rule_details(rule).map(|detail| format!("  {detail}")));
    }
    let conditions = limit.conditions.iter();
    lines.extend(conditions.map(|condition| format!("  condition: {condition}")));
    let attribute = limit.tier_attribute.as_deref().unwrap_or_default();
    lines.extend(limit.tiers.iter().map(|tier| {
        let number = tier.limit.map_or_else(|| "unlimited".to_owned(), grouped);
        match &tier.value {
            Some(value) => format!("  tier {attribute}={value}: {number}"),
            None if limit.tiers.len() == 1 => format!("  depends on: {attribute}"),
            None => format!("  any other {attribute}: {number}"),
        }
    }));
    lines
}
