//! `tollgate keys`: shows all limits of one customer, or shows or resets one counter.

use std::collections::{BTreeMap, BTreeSet};

use http::Method;
use serde_json::Value;
use tollgate_api::duration;
use tollgate_limit::{DEFAULT_POLICY, Nanos};
use tollgate_logs::format::{Table, format_time, grouped, printable};

use super::{
    Exit, Failure,
    operator::{Target, note_missing_policies, parse, with_policy_advice},
    policies::{rule_details, rule_text},
};
use crate::{
    arguments::{KeyArguments, KeysShowArguments},
    http_client::Call,
    output,
};

/// The fields of `GET /v1/keys` in the table, in order.
const KEY_FIELDS: [&str; 18] = [
    "name",
    "algorithm",
    "limit",
    "window_ms",
    "used",
    "remaining",
    "allowed",
    "reason",
    "cause",
    "retry_after_ms",
    "reset_after_ms",
    "shadow",
    "degraded",
    "owner",
    "standby",
    "override",
    "blocked_by",
    "unlimited_by",
];
const HOW_TO_LIFT_A_BAN: &str =
    "only `tollgate keys reset` lifts the ban early; it also clears the usage";

/// The fields of `GET /v1/keys` that differ between tiers.
const TIER_FIELDS: [&str; 4] = ["limit", "remaining", "allowed", "retry_after_ms"];
const HOW_TO_KEEP_REFUSALS: &str =
    "`tollgate usage` counts older refusals, for the limits that have `meter = true`";

const COUNTS_MISSING: &str = "counts may be missing (`tollgate status` names the cause)";
const NO_USAGE: &str = "this key has no usage, override or block; check its spelling and case";

pub(super) async fn show(
    KeysShowArguments { key, json }: KeysShowArguments,
) -> Result<Exit, Failure> {
    let target = Target::new(&key.connection)?;
    let response = target.send(Call::read(&path(&key)?)).await;
    let response = response.map_err(|failure| with_policy_advice(failure, key.limit.as_deref()))?;
    let body: Value = parse(&response)?;
    note_missing_policies(&body);
    if json {
        output::json(&body)?;
    } else if names_one_counter(&key) {
        show_counter(&key, &body, &target).await?;
        if is_banned(&body) && body["cause"] != "paused" {
            output::note(HOW_TO_LIFT_A_BAN);
        }
    } else if key.attributes.iter().any(is_bare) {
        output::line(search_text(&body))?;
    } else {
        output::line(usage_text(&body))?;
        if !list(&body, "limits").is_empty() && !has_usage(&body) {
            output::note(NO_USAGE);
        }
    }
    if !json {
        refusal_history(&body).for_each(output::note);
    }
    if let Some(attribute) = body["assumed_tier"].as_str().filter(|_| json) {
        output::note(format_args!("warning: {}", assumed_tier(attribute)));
    }
    Ok(Exit::Done)
}

/// Prints one counter. For a limit of a policy, the customer view adds its tiers and recent refusals.
async fn show_counter(key: &KeyArguments, counter: &Value, target: &Target) -> Result<(), Failure> {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("policy", &text(&counter["policy"]));
    query.extend_pairs(
        key.attributes
            .iter()
            .map(|(name, value)| (format!("attr.{name}"), value)),
    );
    let path = format!("/v1/usage?{}", query.finish());
    let mut usage = Value::Null;
    if key.domain.is_none()
        && let Ok(response) = target.send(Call::read(&path)).await
    {
        usage = parse(&response).unwrap_or_default();
    }
    let mut limits = list(&usage, "limits").iter();
    let limit = limits.find(|limit| limit["name"] == counter["name"]);
    let assumed = || Vec::from_iter(counter["assumed_tier"].as_str().map(printable));
    let unknown = limit.map_or_else(assumed, unknown_attributes);
    output::line(counter_table(counter, unknown.is_empty()))?;
    if let Some(limit) = limit {
        if !list(limit, "tiers").is_empty() {
            output::line(format_args!(
                "\n{}",
                usage_table(std::slice::from_ref(limit))
            ))?;
        }
        refusals_text(limit)
            .into_iter()
            .chain(unlisted_tier(&limit["tier"]))
            .chain(refusal_history(&usage))
            .for_each(output::note);
    }
    for attribute in unknown {
        output::note(format_args!("warning: {}", unknown_size(&attribute)));
    }
    Ok(())
}

fn refusals_text(limit: &Value) -> Option<String> {
    let count = limit["refusals"]["count"].as_u64()?;
    let last = format_time(Nanos::from_millis(
        limit["refusals"]["last_at_ms"].as_u64()?,
    ));
    let checks = if count == 1 { "check" } else { "checks" };
    let whose = if limit["tenant"].is_null() {
        ""
    } else {
        " of this tenant"
    };
    Some(format!(
        "refused {} {checks}{whose}, last at {last}",
        grouped(count)
    ))
}

/// Says how far back the refusals reach, and whose are missing.
fn refusal_history(usage: &Value) -> impl Iterator<Item = String> {
    let history = &usage["refusal_history"];
    let reach = history
        .get("covered_ms")
        .map(|covered| format!("refusals are known for the last {}", span(covered)));
    let missing = history["missing"].as_object().into_iter().flatten();
    let advice = reach.as_ref().map(|_| HOW_TO_KEEP_REFUSALS.to_owned());
    reach
        .into_iter()
        .chain(advice)
        .chain(missing.map(|(member, reason)| {
            format!(
                "warning: the refusals of {} are missing: {}",
                printable(member),
                text(reason)
            )
        }))
}

pub(super) async fn reset(key: KeyArguments) -> Result<Exit, Failure> {
    let target = Target::new(&key.connection)?;
    if !names_one_counter(&key) {
        let advice =
            "name the counter with --limit, --inline or --domain; `keys show` lists the limits";
        return Err(Failure::Usage(advice.to_owned()));
    }
    let path = path(&key)?;
    let before = target.send(Call::read(&path)).await;
    let before = before.and_then(|response| parse::<Value>(&response));
    let call = Call {
        method: Method::DELETE,
        ..Call::read(&path)
    };
    target
        .send(call)
        .await
        .map_err(|failure| with_policy_advice(failure, key.limit.as_deref()))?;
    output::line("reset")?;
    let before = before.unwrap_or_default();
    if let Some(id) = before["blocked_by"].as_str().map(printable) {
        output::note(format_args!(
            "warning: this key stays blocked; `tollgate overrides remove {id}` lifts the block"
        ));
    } else if before["degraded"] == true {
        output::note(format_args!(
            "warning: {COUNTS_MISSING}, and can return from a node that is stopped or cut off"
        ));
    } else if before["used"] == 0 && !is_banned(&before) {
        output::note("warning: this key had no usage and no ban; check its attributes");
    }
    Ok(Exit::Done)
}

/// Whether the response of `GET /v1/keys` shows a ban. A block has the same `reason`.
fn is_banned(counter: &Value) -> bool {
    counter["reason"] == "banned" && counter["blocked_by"].is_null()
}

const fn names_one_counter(key: &KeyArguments) -> bool {
    key.limit.is_some() || key.domain.is_some()
}

/// Whether a value was given without a name.
const fn is_bare((name, _): &(String, String)) -> bool {
    name.is_empty()
}

fn path(key: &KeyArguments) -> Result<String, Failure> {
    let allowed_bare = usize::from(!names_one_counter(key));
    if key.attributes.iter().filter(|it| is_bare(it)).count() > allowed_bare {
        let advice = "expected name=value; only `keys show` without --limit takes one bare value";
        return Err(Failure::Usage(advice.to_owned()));
    }
    // No limit's name starts with a brace.
    let limit = key.limit.as_deref();
    let inline = limit.filter(|it| it.trim_start().starts_with('{'));
    let (policy, limit) = if inline.is_some() || key.domain.is_some() {
        (None, None)
    } else {
        split_limit(Some(key.policy.as_str()).filter(|it| !it.is_empty()), limit)?
    };
    let mut query = form_urlencoded::Serializer::new(String::new());
    for (name, value) in [
        ("domain", key.domain.as_deref()),
        ("inline", inline),
        ("policy", policy),
        ("limit", limit),
    ] {
        query.extend_pairs(value.map(|value| (name, value)));
    }
    let prefix = if key.domain.is_some() {
        "entry"
    } else {
        "attr"
    };
    for pair @ (name, value) in &key.attributes {
        match is_bare(pair) {
            true => query.append_pair("value", value),
            false => query.append_pair(&format!("{prefix}.{name}"), value),
        };
    }
    let resource = if names_one_counter(key) {
        "keys"
    } else {
        "usage"
    };
    Ok(format!("/v1/{resource}?{}", query.finish()))
}

/// The policy and limit that `--policy` and `--limit` name. The latter may be `POLICY/LIMIT`, as reports print it.
fn split_limit<'a>(
    policy: Option<&'a str>,
    limit: Option<&'a str>,
) -> Result<(Option<&'a str>, Option<&'a str>), Failure> {
    let Some((named, name)) = limit.and_then(|it| it.split_once('/')) else {
        return Ok((policy, limit));
    };
    match policy.filter(|it| ![named, DEFAULT_POLICY].contains(it)) {
        None => Ok((Some(named), Some(name))),
        Some(policy) => Err(Failure::Usage(format!(
            "--limit {:?} is not in --policy {policy:?}; leave out --policy",
            limit.unwrap_or_default()
        ))),
    }
}

fn counter_table(counter: &Value, is_size_known: bool) -> Table {
    let (mut table, mut counter) = (Table::default(), counter.clone());
    if !is_size_known && counter["reason"] != "banned" {
        counter["reason"] = Value::Null;
        for field in TIER_FIELDS {
            counter[field] = Value::Null;
        }
    } else if !is_size_known {
        counter["limit"] = Value::Null;
    }
    if !counter["unlimited_by"].is_null() {
        (counter["limit"], counter["remaining"]) = ("unlimited".into(), Value::Null);
    }
    if !counter["blocked_by"].is_null() {
        counter["reason"] = "blocked".into();
    }
    for field in KEY_FIELDS.iter().filter(|it| !counter[**it].is_null()) {
        table.row([*field, &text(&counter[*field])]);
    }
    table
}

fn list<'a>(usage: &'a Value, name: &str) -> &'a [Value] {
    usage[name].as_array().map_or(&[], Vec::as_slice)
}

/// Whether a limit of `GET /v1/usage` has, or may have, usage to show for the customer.
fn is_in_use(limit: &Value) -> bool {
    if limit["tenant"]["seen"] == true {
        return true;
    }
    let counter = &limit["counter"];
    let in_tiers = list(limit, "tiers").iter().map(|tier| &tier["counter"]);
    let is_used = |it: &Value| it["used"].as_u64().is_some_and(|used| used > 0);
    let is_own = limit["attributes"]
        .as_object()
        .is_some_and(|it| !it.is_empty());
    is_own
        && (in_tiers.chain([counter]).any(is_used)
            || counter["reason"] == "banned"
            || counter["degraded"] == true
            || !limit["refusals"].is_null()
            || !limit["override"]["attributes"].is_null()
            || (!limit["error"].is_null() && limit["unknown_mask"] != true))
}

fn has_usage(usage: &Value) -> bool {
    let may_be_used = |it: &Value| is_in_use(it) || !it["error"].is_null() || it["rule"].is_null();
    !list(usage, "blocks").is_empty() || list(usage, "limits").iter().any(may_be_used)
}

/// Renders the response for a bare value: the limits in use, under each attribute that it turned out to be. It never
/// repeats the value as another attribute, because it may be a credential.
fn search_text(usage: &Value) -> String {
    let (used, unused): (Vec<_>, Vec<_>) =
        list(usage, "limits").iter().partition(|it| is_in_use(it));
    let key_of = |limit: &Value| {
        let pairs: Vec<_> = identifying_pairs(limit)
            .map(|(name, it)| format!("{}={}", printable(name), text(it)))
            .collect();
        pairs.join(" ")
    };
    let block = |it| format!("{} is BLOCKED by {}", key_of(it), override_text(it));
    let mut parts: Vec<_> = list(usage, "blocks").iter().map(block).collect();
    let keys: BTreeSet<_> = used.iter().map(|it| key_of(it)).collect();
    for key in &keys {
        let limits: Vec<_> = used.iter().filter(|it| key_of(it) == *key).collect();
        let table = usage_text(&serde_json::json!({ "limits": limits }));
        parts.push(format!("{key}\n{table}"));
    }
    let is_found = !parts.is_empty();
    let (paused, unused): (Vec<_>, Vec<_>) = unused
        .into_iter()
        .partition(|limit| limit["counter"]["cause"] == "paused");
    if !paused.is_empty() {
        parts.push(usage_text(&serde_json::json!({ "limits": paused })));
    }
    let (unknown, unused): (Vec<_>, Vec<_>) = unused
        .into_iter()
        .partition(|it| it["unknown_mask"] == true);
    let (unlimited, unused): (Vec<_>, Vec<_>) =
        unused.into_iter().partition(|it| it["rule"].is_null());
    let mut notes = Vec::new();
    if !is_found && unknown.is_empty() {
        notes.push("no usage, override or block was found; check the spelling and case".to_owned());
    }
    for (limits, what) in [
        (unused, "without usage"),
        (unlimited, "that do not count this value"),
        (
            unknown,
            "that no member has lately seen this mask use; give the credential itself",
        ),
    ] {
        let pairs = limits.iter().flat_map(|limit| identifying_pairs(limit));
        let names: BTreeSet<_> = pairs.map(|(name, _)| printable(name)).collect();
        if !limits.is_empty() {
            let names = Vec::from_iter(names).join(", ");
            notes.push(format!("limits {what}: {} (by {names})", limits.len()));
        }
    }
    notes.extend(list(usage, "skipped").iter().map(skipped_text));
    parts.extend((!notes.is_empty()).then(|| notes.join("\n")));
    parts.join("\n\n")
}

/// The attributes of a limit's key, and those of the customer as its tenant.
fn identifying_pairs(limit: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let objects = [&limit["attributes"], &limit["tenant"]["attributes"]].into_iter();
    BTreeMap::from_iter(objects.filter_map(Value::as_object).flatten()).into_iter()
}

fn skipped_text(limit: &Value) -> String {
    format!(
        "{}: not shown: {}",
        full_name(limit),
        text(&limit["reason"])
    )
}

/// Renders the response of `GET /v1/usage`: blocks, a table of the limits, and notes on them.
fn usage_text(usage: &Value) -> String {
    let list = |name: &str| list(usage, name);
    let block = |it| format!("BLOCKED by {}", override_text(it));
    let mut lines: Vec<_> = list("blocks").iter().map(block).collect();
    let (table, mut notes) = (usage_table(list("limits")), Vec::new());
    for limit in list("limits") {
        let name = full_name(limit);
        notes.extend(notes_of(limit).iter().map(|note| format!("{name}: {note}")));
    }
    lines.push(match table.is_header_only() {
        true => "no limit counts by these attributes; `tollgate policies show` lists the keys"
            .to_owned(),
        false => table.to_string(),
    });
    notes.extend(list("skipped").iter().map(skipped_text));
    if !notes.is_empty() {
        lines.push(format!("\n{}", notes.join("\n")));
    }
    lines.join("\n")
}

/// A row for each limit, and below it one for each tier that the customer may be in.
fn usage_table(limits: &[Value]) -> Table {
    let mut table = Table::default();
    table.row(["limit", "rule", "used", "remaining", "resets in", "state"]);
    let row = |name: String, limit: &Value| {
        let counter = &limit["counter"];
        let number = |field: &str| {
            counter[field]
                .as_u64()
                .map_or_else(|| "-".to_owned(), grouped)
        };
        let (rule, remaining) = match unknown_attributes(limit).join(" and ") {
            names if names.is_empty() => (rule_text(&limit["rule"]), number("remaining")),
            names => (format!("by {names}"), "-".to_owned()),
        };
        let reset = span(&counter["reset_after_ms"]);
        [name, rule, number("used"), remaining, reset, state(limit)]
    };
    for limit in limits {
        let tiers = list(limit, "tiers");
        if tiers.is_empty() {
            table.row(row(full_name(limit), limit));
            continue;
        }
        table.row([full_name(limit)]);
        let attribute = text(&limit["tier"]["attribute"]);
        for tier in tiers {
            let name = match tier["value"].as_str() {
                Some(value) => format!("  if {attribute}={}", printable(value)),
                None => "  otherwise".to_owned(),
            };
            table.row(row(name, tier));
        }
    }
    table
}

fn state(limit: &Value) -> String {
    let counter = &limit["counter"];
    match counter["reason"].as_str() {
        _ if !limit["error"].is_null() => "unknown".to_owned(),
        None if counter["degraded"] == true => "degraded".to_owned(),
        Some("banned") if counter["cause"] == "paused" => {
            format!("paused for {}", span(&counter["retry_after_ms"]))
        }
        Some("banned") => format!("banned for {}", span(&counter["retry_after_ms"])),
        _ if !unknown_attributes(limit).is_empty() => "depends on the tier".to_owned(),
        None => "ok".to_owned(),
        Some(reason) => printable(reason),
    }
}

fn notes_of(limit: &Value) -> Vec<String> {
    let (tier, mut notes) = (&limit["tier"], Vec::new());
    notes.extend(refusals_text(limit));
    notes.extend(limit["error"].as_str().map(printable));
    if limit["counter"]["degraded"] == true {
        notes.push(COUNTS_MISSING.to_owned());
    }
    notes.extend(unknown_attributes(limit).iter().map(|it| unknown_size(it)));
    if let Some(note) = unlisted_tier(tier) {
        notes.push(note);
    } else if let Some((attribute, value)) = tier["attribute"].as_str().zip(tier["value"].as_str())
    {
        notes.push(printable(&format!("tier of {attribute}={value}")));
    }
    if !limit["override"].is_null() {
        notes.push(format!("set by {}", override_text(&limit["override"])));
    }
    if limit["counter"]["reason"] == "banned" && limit["counter"]["cause"] != "paused" {
        notes.push(HOW_TO_LIFT_A_BAN.to_owned());
    }
    if !limit["tenant"].is_null() {
        notes.push("all tenants share this counter".to_owned());
    } else if limit["attributes"]
        .as_object()
        .is_some_and(serde_json::Map::is_empty)
    {
        notes.push("all callers share this counter".to_owned());
    }
    let is_unused = limit["counter"]["used"] == 0 && limit["counter"]["reason"].is_null();
    notes.extend(rule_details(&limit["rule"]));
    let conditions = limit["conditions"]
        .as_array()
        .filter(|_| !is_unused)
        .into_iter()
        .flatten();
    notes.extend(conditions.map(|it| format!("condition: {}", text(it))));
    notes
}

fn unlisted_tier(tier: &Value) -> Option<String> {
    let attribute = tier["attribute"]
        .as_str()
        .filter(|_| tier["unlisted"] == true)?;
    let value = tier["value"].as_str().unwrap_or("***");
    Some(printable(&format!(
        "default tier, because {attribute}={value} is not listed"
    )))
}

/// The attributes that decide a limit's size, and that the query lacks.
fn unknown_attributes(limit: &Value) -> Vec<String> {
    let names = limit["depends_on"].as_array().into_iter().flatten();
    names.map(text).collect()
}

fn unknown_size(attribute: &str) -> String {
    format!(
        "what remains depends on {attribute}; add {attribute}=VALUE to see the customer's own limit"
    )
}

fn assumed_tier(attribute: &str) -> String {
    let attribute = printable(attribute);
    format!("the default tier is assumed; add {attribute}=VALUE to see the customer's own limit")
}

fn override_text(value: &Value) -> String {
    let expiry = value["expires_at_ms"].as_u64().map(Nanos::from_millis);
    let expiry = expiry.map_or_else(
        || "permanent".to_owned(),
        |at| format!("until {}", format_time(at)),
    );
    let note = value["note"].as_str().filter(|it| !it.is_empty());
    let note = note.map_or_else(String::new, |it| format!(": {}", printable(it)));
    format!("override {}, {expiry}{note}", text(&value["id"]))
}

fn full_name(limit: &Value) -> String {
    format!("{}/{}", text(&limit["policy"]), text(&limit["name"]))
}

/// Milliseconds as a duration, rounded up to a second.
fn span(millis: &Value) -> String {
    let render = |it: u64| duration::render(Nanos::from_millis(it.next_multiple_of(1_000)));
    millis.as_u64().map_or_else(|| "-".to_owned(), render)
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), printable)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{COUNTS_MISSING, usage_text};

    #[test]
    fn a_counter_that_may_lack_saved_counts_is_marked() {
        for degraded in [false, true] {
            let counter = json!({"used": 0, "degraded": degraded});
            let text = usage_text(&json!({"limits": [{"counter": counter}]}));
            assert_eq!(text.contains("degraded"), degraded, "{text}");
            assert_eq!(text.contains(COUNTS_MISSING), degraded, "{text}");
        }
    }
}
