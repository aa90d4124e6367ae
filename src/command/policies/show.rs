//! `tollgate policies show`: prints the limits that a running node has loaded.

use serde_json::Value;
use tollgate_logs::format::{grouped, printable};

use crate::{
    arguments::PoliciesShowArguments,
    command::{
        Exit, Failure,
        operator::{Target, note_missing_policies},
    },
    output,
};

pub(in crate::command) async fn show(arguments: PoliciesShowArguments) -> Result<Exit, Failure> {
    let target = Target::new(&arguments.connection)?;
    let body: Value = target.get("/v1/policies").await?;
    note_missing_policies(&body);
    if arguments.json {
        output::json(&body)?;
    } else if list(&body["limits"]).is_empty() {
        output::line("this node has no policies")?;
    } else {
        for line in list(&body["limits"]).iter().flat_map(describe) {
            output::line(printable(&line))?;
        }
    }
    Ok(Exit::Done)
}

/// A `Rule` of the HTTP API in words, such as `20 per minute`.
pub(in crate::command) fn rule_text(rule: &Value) -> String {
    let shadow = if rule["shadow"] == true {
        " (shadow)"
    } else {
        ""
    };
    match rule["summary"].as_str() {
        Some(text) => {
            let text = printable(text);
            let terms = text.split(", ").map(|term| {
                let size = term.split_once(' ');
                size.and_then(|(word, size)| {
                    Some(format!("{word} {}", grouped(size.parse().ok()?)))
                })
                .unwrap_or_else(|| term.to_owned())
            });
            let text = Vec::from_iter(terms).join(", ");
            format!("{} {text}{shadow}", number(&rule["limit"]))
        }
        None if rule["limit"].is_number() => number(&rule["limit"]),
        None => "unlimited".to_owned(),
    }
}

/// The lines that [`rule_text`] leaves out.
pub(in crate::command) fn rule_details(rule: &Value) -> impl Iterator<Item = String> {
    let fields = ["costs", "statuses"].into_iter();
    fields.filter_map(|field| Some(format!("{field}: {}", printable(rule[field].as_str()?))))
}

fn describe(limit: &Value) -> Vec<String> {
    let name = format!("{}/{}", text(&limit["policy"]), text(&limit["name"]));
    let rule = &limit["rule"];
    let mut lines = vec![if limit["exempts"] == true {
        format!("{name}: exempts from the whole policy")
    } else {
        let part = |part: &Value| match part.as_array() {
            Some(names) => Vec::from_iter(names.iter().map(text)).join(" or "),
            None => text(part).to_owned(),
        };
        let parts = limit.get("key_alternatives").or_else(|| limit.get("key"));
        let key = Vec::from_iter(parts.into_iter().flat_map(list).map(part));
        let scope = match key.as_slice() {
            [] => "for all callers together".to_owned(),
            key => format!("for each {}", key.join(", ")),
        };
        format!("{name}: {scope}, {}", rule_text(rule))
    }];
    lines.extend(
        rule["algorithm"]
            .as_str()
            .map(|it| format!("  algorithm: {it}")),
    );
    lines.extend(rule_details(rule).map(|it| format!("  {it}")));
    let conditions = list(&limit["conditions"]).iter();
    lines.extend(conditions.map(|it| format!("  condition: {}", text(it))));
    let attribute = text(&limit["tier_attribute"]);
    lines.extend(list(&limit["tiers"]).iter().map(|tier| {
        let number = number(&tier["limit"]);
        match tier["value"].as_str() {
            Some(value) => format!("  tier {attribute}={value}: {number}"),
            None if list(&limit["tiers"]).len() == 1 => format!("  depends on: {attribute}"),
            None => format!("  any other {attribute}: {number}"),
        }
    }));
    lines
}

fn number(value: &Value) -> String {
    value
        .as_u64()
        .map_or_else(|| "unlimited".to_owned(), grouped)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
