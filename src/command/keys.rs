//! `tollgate keys`: shows all limits of one customer, or shows or resets one counter.

mod history;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use http::Method;
use serde::Deserialize;
use tollgate_api::{
    body::{
        CounterBody, CounterUsageBody, LimitUsageBody, OverrideBody, RuleBody, SkippedLimitBody,
        TierUsageBody, UsageBody,
    },
    duration,
};
use tollgate_limit::{DEFAULT_POLICY, Nanos};
use tollgate_logs::format::{Table, format_time, grouped, printable};

pub(super) use self::history::erase;
use super::{
    Exit, Failure,
    api_bodies::LimitResult,
    operator::{Target, note_missing_policies, parse, print_json, with_policy_advice},
    policies::{rule_details, rule_text},
};
use crate::{
    arguments::{KeyArguments, KeysShowArguments},
    http_client::Call,
    output,
};

const HOW_TO_LIFT_A_BAN: &str =
    "only `tollgate keys reset` lifts the ban early; it also clears the usage";
const COUNTS_MISSING: &str = "counts may be missing (`tollgate status` names the cause)";
const NO_USAGE: &str = "this key has no usage, override or block; check its spelling and case";

/// The response to `GET /v1/keys`.
#[derive(Deserialize)]
struct Counter {
    #[serde(flatten)]
    body: CounterBody,
    #[serde(flatten)]
    state: LimitResult,
}

pub(super) async fn show(
    KeysShowArguments { key, since, json }: KeysShowArguments,
) -> Result<Exit, Failure> {
    let target = Target::new(&key.connection)?;
    let mut path = path(&key)?;
    if !names_one_counter(&key) {
        path += &since_parameter(since);
    }
    let response = target.send(Call::read(&path)).await;
    let response = response.map_err(|failure| with_policy_advice(failure, key.limit.as_deref()))?;
    if names_one_counter(&key) {
        let counter: Counter = parse(&response)?;
        if !json {
            show_counter(&key, since, &counter, &target).await?;
            return Ok(Exit::Done);
        }
        print_json(&response)?;
        if let Some(attribute) = &counter.body.assumed_tier {
            output::note(format_args!("warning: {}", assumed_tier(attribute)));
        }
    } else {
        let usage: UsageBody = parse(&response)?;
        note_missing_policies(usage.lacks_policy_files);
        match json {
            true => print_json(&response)?,
            false => show_usage(&key, since, &usage)?,
        }
    }
    Ok(Exit::Done)
}

fn since_parameter(since: Option<Duration>) -> String {
    since.map_or_else(String::new, |it| format!("&since={}ms", it.as_millis()))
}

fn show_usage(
    key: &KeyArguments,
    since: Option<Duration>,
    usage: &UsageBody,
) -> Result<(), Failure> {
    if key.attributes.iter().any(is_bare) {
        output::line(search_text(usage))?;
    } else {
        for block in &usage.blocks {
            output::line(format_args!("BLOCKED by {}", override_text(block)))?;
        }
        output::line(limits_text(&Vec::from_iter(&usage.limits), &usage.skipped))?;
        if !usage.limits.is_empty() && !has_usage(usage) {
            output::note(NO_USAGE);
        }
    }
    show_history(usage, since)
}

/// Prints one counter. For a limit of a policy, the customer view adds its tiers and recent refusals.
async fn show_counter(
    key: &KeyArguments,
    since: Option<Duration>,
    counter: &Counter,
    target: &Target,
) -> Result<(), Failure> {
    let Counter { body, state } = counter;
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("policy", &printable(&body.policy));
    for (name, value) in &key.attributes {
        query.append_pair(&format!("attr.{name}"), value);
    }
    let path = format!("/v1/usage?{}{}", query.finish(), since_parameter(since));
    let mut usage = match key.domain {
        Some(_) => UsageBody::default(),
        None => target.get(&path).await.unwrap_or_default(),
    };
    if let Some(history) = &mut usage.refusal_history {
        history.refusals.retain(|span| span.limit == state.name);
    }
    let limit = usage.limits.iter().find(|limit| limit.name == state.name);
    let unknown = limit.map_or(body.assumed_tier.as_slice(), |limit| &limit.depends_on);
    output::line(counter_table(counter, unknown.is_empty()))?;
    if let Some(limit) = limit {
        if !limit.tiers.is_empty() {
            output::line(format_args!("\n{}", usage_table(&[limit])))?;
        }
        let notes = refusals_text(limit).into_iter();
        notes
            .chain(limit.tier.as_ref().and_then(unlisted_tier))
            .for_each(output::note);
        show_history(&usage, since)?;
    }
    for attribute in unknown {
        output::note(format_args!("warning: {}", unknown_size(attribute)));
    }
    if is_banned(body) && body.cause.as_deref() != Some("paused") {
        output::note(HOW_TO_LIFT_A_BAN);
    }
    Ok(())
}

fn refusals_text(limit: &LimitUsageBody) -> Option<String> {
    let refusals = limit.refusals.as_ref()?;
    let count = grouped(refusals.count);
    let last = format_time(Nanos::from_millis(refusals.last_at_ms));
    let plural = if refusals.count == 1 { "" } else { "s" };
    let whose = limit.tenant.as_ref().map_or("", |_| " of this tenant");
    Some(format!(
        "refused {count} check{plural}{whose} in the last hour, last at {last}"
    ))
}

fn show_history(usage: &UsageBody, since: Option<Duration>) -> Result<(), Failure> {
    let max_rows = since.map_or(history::DEFAULT_ROWS, |_| usize::MAX);
    let mut history = usage.refusal_history.iter();
    history.try_for_each(|it| history::show(it, max_rows))
}

fn was_refused(usage: &UsageBody) -> bool {
    let mut history = usage.refusal_history.iter();
    history.any(|it| !it.refusals.is_empty())
}

pub(super) async fn reset(key: KeyArguments) -> Result<Exit, Failure> {
    let target = Target::new(&key.connection)?;
    if !names_one_counter(&key) {
        let advice =
            "name the counter with --limit, --inline or --domain; `keys show` lists the limits";
        return Err(Failure::Usage(advice.to_owned()));
    }
    let path = path(&key)?;
    let before = target.get(&path).await;
    let call = Call {
        method: Method::DELETE,
        ..Call::read(&path)
    };
    let response = target.send(call).await;
    response.map_err(|failure| with_policy_advice(failure, key.limit.as_deref()))?;
    output::line("reset")?;
    let Ok(Counter { body, state }) = before else {
        return Ok(Exit::Done);
    };
    if let Some(id) = body.blocked_by.as_deref().map(printable) {
        output::note(format_args!(
            "warning: this key stays blocked; `tollgate overrides remove {id}` lifts the block"
        ));
    } else if state.degraded {
        output::note(format_args!(
            "warning: {COUNTS_MISSING}, and can return from a node that is stopped or cut off"
        ));
    } else if state.used == 0 && !is_banned(&body) {
        output::note("warning: this key had no usage and no ban; check its attributes");
    }
    Ok(Exit::Done)
}

/// A block has the same `reason` as a ban.
fn is_banned(counter: &CounterBody) -> bool {
    counter.reason.as_deref() == Some("banned") && counter.blocked_by.is_none()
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

/// A row for each field, except those that depend on an unknown tier.
fn counter_table(Counter { body, state }: &Counter, is_size_known: bool) -> Table {
    let is_decided = is_size_known || body.reason.as_deref() == Some("banned");
    let if_decided = |value: String| is_decided.then_some(value);
    let (limit, remaining) = match body.unlimited_by {
        Some(_) => (Some("unlimited".to_owned()), None),
        None => (
            is_size_known.then(|| state.limit.to_string()),
            if_decided(state.remaining.to_string()),
        ),
    };
    let reason = match body.blocked_by {
        Some(_) => Some("blocked".to_owned()),
        None => body.reason.clone().and_then(if_decided),
    };
    let retry_after_ms = state.retry_after_ms.map(|millis| millis.to_string());
    let mut table = Table::default();
    for (field, value) in [
        ("name", Some(state.name.clone())),
        ("algorithm", Some(state.algorithm.clone())),
        ("limit", limit),
        ("window_ms", Some(state.window_ms.to_string())),
        ("used", Some(state.used.to_string())),
        ("remaining", remaining),
        ("allowed", if_decided(state.allowed.to_string())),
        ("reason", reason),
        ("cause", body.cause.clone()),
        ("retry_after_ms", retry_after_ms.and_then(if_decided)),
        ("reset_after_ms", Some(state.reset_after_ms.to_string())),
        ("shadow", Some(state.shadow.to_string())),
        ("degraded", Some(state.degraded.to_string())),
        ("owner", body.owner.clone()),
        ("standby", body.standby.clone()),
        ("override", state.override_id.clone()),
        ("blocked_by", body.blocked_by.clone()),
        ("unlimited_by", body.unlimited_by.clone()),
    ] {
        if let Some(value) = value {
            table.row([field, &printable(&value)]);
        }
    }
    table
}

/// Whether a counter is banned or paused.
fn is_closed(counter: &CounterUsageBody) -> bool {
    counter.reason.as_deref() == Some("banned")
}

fn is_paused(counter: &CounterUsageBody) -> bool {
    counter.cause.as_deref() == Some("paused")
}

/// Whether a limit has, or may have, usage to show for the customer.
fn is_in_use(limit: &LimitUsageBody) -> bool {
    if limit.tenant.as_ref().is_some_and(|tenant| tenant.seen) {
        return true;
    }
    let counter = limit.counter.as_ref();
    let in_tiers = limit.tiers.iter().filter_map(|tier| tier.counter.as_ref());
    !limit.attributes.is_empty()
        && (in_tiers.chain(counter).any(|counter| counter.used > 0)
            || counter.is_some_and(|counter| is_closed(counter) || counter.degraded)
            || limit.refusals.is_some()
            || limit.by.as_ref().is_some_and(|by| by.attributes.is_some())
            || (limit.error.is_some() && !limit.unknown_mask))
}

fn has_usage(usage: &UsageBody) -> bool {
    let mut limits = usage.limits.iter();
    !usage.blocks.is_empty()
        || was_refused(usage)
        || limits.any(|limit| is_in_use(limit) || limit.error.is_some() || limit.rule.is_none())
}

/// Renders the response for a bare value: the limits in use, under each attribute that it turned out to be. It never
/// repeats the value as another attribute, because it may be a credential.
fn search_text(usage: &UsageBody) -> String {
    let mut parts = Vec::new();
    for block in &usage.blocks {
        let key = pairs_text(block.attributes.iter().flatten());
        parts.push(format!("{key} is BLOCKED by {}", override_text(block)));
    }
    let mut used = BTreeMap::<_, Vec<_>>::new();
    let [mut paused, mut unknown, mut unlimited, mut unused] = [const { Vec::new() }; 4];
    for limit in &usage.limits {
        let group = if is_in_use(limit) {
            used.entry(pairs_text(identifying_pairs(limit)))
                .or_default()
        } else if limit.counter.as_ref().is_some_and(is_paused) {
            &mut paused
        } else if limit.unknown_mask {
            &mut unknown
        } else if limit.rule.is_none() {
            &mut unlimited
        } else {
            &mut unused
        };
        group.push(limit);
    }
    for (key, limits) in &used {
        parts.push(format!("{key}\n{}", limits_text(limits, &[])));
    }
    let mut notes = Vec::new();
    if parts.is_empty() && unknown.is_empty() && !was_refused(usage) {
        notes.push("no usage, override or block was found; check the spelling and case".to_owned());
    }
    if !paused.is_empty() {
        parts.push(limits_text(&paused, &[]));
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
    notes.extend(usage.skipped.iter().map(skipped_text));
    parts.extend((!notes.is_empty()).then(|| notes.join("\n")));
    parts.join("\n\n")
}

/// The attributes of a limit's key, and those of the customer as its tenant.
fn identifying_pairs(limit: &LimitUsageBody) -> BTreeMap<&String, &String> {
    let tenant = limit.tenant.iter().flat_map(|tenant| &tenant.attributes);
    limit.attributes.iter().chain(tenant).collect()
}

fn pairs_text<'a>(pairs: impl IntoIterator<Item = (&'a String, &'a String)>) -> String {
    let pairs = pairs
        .into_iter()
        .map(|(name, value)| format!("{name}={value}"));
    printable(&Vec::from_iter(pairs).join(" "))
}

fn skipped_text(
    SkippedLimitBody {
        policy,
        name,
        reason,
    }: &SkippedLimitBody,
) -> String {
    printable(&format!("{policy}/{name}: not shown: {reason}"))
}

/// A table of the limits, and notes on them.
fn limits_text(limits: &[&LimitUsageBody], skipped: &[SkippedLimitBody]) -> String {
    let mut notes = Vec::new();
    for limit in limits {
        let name = full_name(limit);
        notes.extend(notes_of(limit).iter().map(|note| format!("{name}: {note}")));
    }
    notes.extend(skipped.iter().map(skipped_text));
    let table = match limits {
        [] => "no limit counts by these attributes; `tollgate policies show` lists the keys"
            .to_owned(),
        _ => usage_table(limits).to_string(),
    };
    match notes.is_empty() {
        true => table,
        false => format!("{table}\n\n{}", notes.join("\n")),
    }
}

/// A row for each limit, and below it one for each tier that the customer may be in.
fn usage_table(limits: &[&LimitUsageBody]) -> Table {
    let mut table = Table::default();
    table.row(["limit", "rule", "used", "remaining", "resets in", "state"]);
    for limit in limits {
        let name = full_name(limit);
        let Some(TierUsageBody { attribute, .. }) =
            limit.tier.as_ref().filter(|_| !limit.tiers.is_empty())
        else {
            let (rule, counter) = (limit.rule.as_ref(), limit.counter.as_ref());
            let mut row = usage_row(name, rule, counter, &limit.depends_on);
            if limit.error.is_some() {
                let [.., state] = &mut row;
                "unknown".clone_into(state);
            }
            table.row(row);
            continue;
        };
        table.row([name]);
        for tier in &limit.tiers {
            let name = match &tier.value {
                Some(value) => printable(&format!("  if {attribute}={value}")),
                None => "  otherwise".to_owned(),
            };
            table.row(usage_row(
                name,
                tier.rule.as_ref(),
                tier.counter.as_ref(),
                &[],
            ));
        }
    }
    table
}

/// `unknown` has the attributes that decide the limit's size, and that the query lacks.
fn usage_row(
    name: String,
    rule: Option<&RuleBody>,
    counter: Option<&CounterUsageBody>,
    unknown: &[String],
) -> [String; 6] {
    let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), grouped);
    let (rule, remaining) = match unknown {
        [] => (rule_text(rule), counter.map(|counter| counter.remaining)),
        _ => (printable(&format!("by {}", unknown.join(" and "))), None),
    };
    let used = number(counter.map(|counter| counter.used));
    let reset = span(counter.map(|counter| counter.reset_after_ms));
    let state = match counter {
        Some(counter) if counter.degraded && counter.reason.is_none() => "degraded".to_owned(),
        Some(counter) if is_closed(counter) => {
            let state = if is_paused(counter) {
                "paused"
            } else {
                "banned"
            };
            format!("{state} for {}", span(counter.retry_after_ms))
        }
        _ if !unknown.is_empty() => "depends on the tier".to_owned(),
        _ => printable(
            counter
                .and_then(|counter| counter.reason.as_deref())
                .unwrap_or("ok"),
        ),
    };
    [name, rule, used, number(remaining), reset, state]
}

fn notes_of(limit: &LimitUsageBody) -> Vec<String> {
    let counter = limit.counter.as_ref();
    let mut notes = Vec::from_iter(refusals_text(limit));
    notes.extend(limit.error.as_deref().map(printable));
    if counter.is_some_and(|counter| counter.degraded) {
        notes.push(COUNTS_MISSING.to_owned());
    }
    notes.extend(limit.depends_on.iter().map(|name| unknown_size(name)));
    if let Some(tier) = &limit.tier {
        let listed = |value| printable(&format!("tier of {}={value}", tier.attribute));
        notes.extend(unlisted_tier(tier).or_else(|| tier.value.as_ref().map(listed)));
    }
    if let Some(by) = &limit.by {
        notes.push(format!("set by {}", override_text(by)));
    }
    if counter.is_some_and(|counter| is_closed(counter) && !is_paused(counter)) {
        notes.push(HOW_TO_LIFT_A_BAN.to_owned());
    }
    if limit.tenant.is_some() {
        notes.push("all tenants share this counter".to_owned());
    } else if limit.attributes.is_empty() {
        notes.push("all callers share this counter".to_owned());
    }
    notes.extend(limit.rule.iter().flat_map(rule_details));
    if counter.is_none_or(|counter| counter.used > 0 || counter.reason.is_some()) {
        let conditions = limit.conditions.iter();
        notes.extend(conditions.map(|text| format!("condition: {}", printable(text))));
    }
    notes
}

fn unlisted_tier(tier: &TierUsageBody) -> Option<String> {
    let (attribute, value) = (&tier.attribute, tier.value.as_deref().unwrap_or("***"));
    let note = format!("default tier, because {attribute}={value} is not listed");
    tier.unlisted.then(|| printable(&note))
}

fn unknown_size(attribute: &str) -> String {
    let attribute = printable(attribute);
    format!(
        "what remains depends on {attribute}; add {attribute}=VALUE to see the customer's own limit"
    )
}

fn assumed_tier(attribute: &str) -> String {
    let attribute = printable(attribute);
    format!("the default tier is assumed; add {attribute}=VALUE to see the customer's own limit")
}

fn override_text(body: &OverrideBody) -> String {
    let OverrideBody { id, note, .. } = body;
    let expiry = body.expires_at_ms.map_or_else(
        || "permanent".to_owned(),
        |at| format!("until {}", format_time(Nanos::from_millis(at))),
    );
    let separator = if note.is_empty() { "" } else { ": " };
    printable(&format!("override {id}, {expiry}{separator}{note}"))
}

fn full_name(limit: &LimitUsageBody) -> String {
    printable(&format!("{}/{}", limit.policy, limit.name))
}

/// Milliseconds as a duration, rounded up to a second.
fn span(millis: Option<u64>) -> String {
    let render = |it: u64| duration::render(Nanos::from_millis(it.next_multiple_of(1_000)));
    millis.map_or_else(|| "-".to_owned(), render)
}

#[cfg(test)]
mod tests {
    use super::{COUNTS_MISSING, CounterUsageBody, LimitUsageBody, limits_text};

    #[test]
    fn a_counter_that_may_lack_saved_counts_is_marked() {
        for degraded in [false, true] {
            let mut limit = LimitUsageBody::default();
            limit.counter = Some(CounterUsageBody {
                degraded,
                ..CounterUsageBody::default()
            });
            let text = limits_text(&[&limit], &[]);
            assert_eq!(text.contains("degraded"), degraded, "{text}");
            assert_eq!(text.contains(COUNTS_MISSING), degraded, "{text}");
        }
    }
}
