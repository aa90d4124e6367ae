//! `tollgate overrides`: sets, lists, removes, exports and imports overrides and blocks.

mod address_list;
mod csv_table;
mod import;
mod import_file;
mod period;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tollgate_api::duration;
use tollgate_limit::{DEFAULT_POLICY, Nanos, OverrideId, TierNumber};
use tollgate_logs::format::{Table, grouped};
use tollgate_node::TokioClock;

use super::{
    Exit, Failure,
    operator::{Target, parse, printable, with_policy_advice},
};
use crate::{
    arguments::{
        BlockArguments, ChangeArguments, ListArguments, OverridesCommand, Selection, SetArguments,
        pair_or_address,
    },
    http_client::Call,
    output,
};

const PATH: &str = "/v1/overrides";
/// A node's clock that is further than this from the command's gets a warning.
const MAX_CLOCK_DIFFERENCE_MS: u64 = 60_000;
const MAX_NAMED_TIERS: usize = 8;

#[derive(Deserialize, Serialize)]
struct Page {
    overrides: Vec<Value>,
    #[serde(skip_serializing)]
    next: Option<String>,
}

pub(super) async fn run(command: OverridesCommand) -> Result<Exit, Failure> {
    match command {
        OverridesCommand::Set(arguments) => set(arguments).await?,
        OverridesCommand::Block(arguments) => block(arguments).await?,
        OverridesCommand::List(arguments) => list(&arguments).await?,
        OverridesCommand::Remove(arguments) => {
            let policy = arguments.selection.policy.as_deref();
            let body = match arguments.limit.as_deref().map(|it| split_limit(it, policy)) {
                Some((policy, limit)) => json!({"policy": policy, "limit": limit}),
                None => json!({"policy": policy}),
            };
            remove(body, &arguments.selection).await?;
        }
        OverridesCommand::Unblock(selection) => {
            let body = json!({"policy": selection.policy, "block": true});
            remove(body, &selection).await?;
        }
        OverridesCommand::Export(arguments) => {
            let overrides = fetch_all(&Target::new(&arguments.connection)?).await?;
            overrides.iter().try_for_each(output::json)?;
        }
        OverridesCommand::Import(arguments) => import::run(&arguments).await?,
    }
    Ok(Exit::Done)
}

async fn set(arguments: SetArguments) -> Result<(), Failure> {
    let target = Target::new(&arguments.change.connection)?;
    let (policy, limit) = split_limit(&arguments.limit, arguments.policy.as_deref());
    if arguments.attributes.is_empty() && !arguments.all_keys {
        require_one_counter(policy.unwrap_or(DEFAULT_POLICY), limit, &target).await?;
    }
    let body = json!({"policy": policy, "limit": limit, "value": value_json(arguments.value)});
    let changed = change(body, arguments.attributes, &arguments.change, &target).await;
    changed.map_err(|failure| with_policy_advice(failure, Some(limit)))
}

async fn block(arguments: BlockArguments) -> Result<(), Failure> {
    let target = Target::new(&arguments.change.connection)?;
    let body = json!({"policy": arguments.policy, "block": true});
    change(body, arguments.attributes, &arguments.change, &target).await
}

async fn list(
    &ListArguments {
        json,
        ref connection,
    }: &ListArguments,
) -> Result<(), Failure> {
    let (overrides, next) = (fetch_all(&Target::new(connection)?).await?, None);
    for one in overrides.iter().filter(|_| !json) {
        let id = printable(one["id"].as_str().unwrap_or_default());
        warnings(one).for_each(|it| output::note(format_args!("warning: {id}: {it}")));
    }
    match json {
        true => output::json(&Page { overrides, next })?,
        false if overrides.is_empty() => output::line("no overrides")?,
        false => output::line(table(&overrides))?,
    }
    Ok(())
}

/// Splits `POLICY/LIMIT`, unless another policy is given.
fn split_limit<'a>(limit: &'a str, policy: Option<&'a str>) -> (Option<&'a str>, &'a str) {
    match limit.split_once('/') {
        Some((named, limit)) if policy.is_none_or(|it| it == named) => (Some(named), limit),
        Some(_) | None => (policy, limit),
    }
}

/// Fails if the limit has a key, which the operator may have forgotten.
async fn require_one_counter(policy: &str, limit: &str, target: &Target) -> Result<(), Failure> {
    let loaded: Value = target.get("/v1/policies").await?;
    let mut limits = loaded["limits"].as_array().into_iter().flatten();
    let found = limits.find(|it| it["policy"] == policy && it["name"] == limit);
    let key = found
        .and_then(|it| it["key"].as_array())
        .into_iter()
        .flatten();
    let key = Vec::from_iter(
        key.filter_map(Value::as_str)
            .map(|name| format!("{name}=VALUE")),
    );
    match key.is_empty() {
        true => Ok(()),
        false => Err(Failure::Usage(printable(&format!(
            "this would change {policy}/{limit} for every key; add {} for one, or pass --all-keys",
            key.join(" ")
        )))),
    }
}

fn value_json(value: TierNumber) -> Value {
    match value {
        TierNumber::Units(units) => json!(units),
        TierNumber::Unlimited => json!("unlimited"),
    }
}

fn attributes_json(attributes: Vec<(String, String)>) -> Result<Value, Failure> {
    let mut members = Map::new();
    for (name, value) in attributes {
        if members.insert(name.clone(), value.into()).is_some() {
            let name = printable(&name);
            return Err(Failure::Usage(format!("attribute `{name}` is given twice")));
        }
    }
    Ok(json!((!members.is_empty()).then_some(members)))
}

async fn remove(mut body: Value, arguments: &Selection) -> Result<(), Failure> {
    let target = Target::new(&arguments.connection)?;
    let expected = || {
        let forms = "expected one id of 16 hexadecimal digits, attributes such as user=alice, or an address";
        Failure::Usage(forms.to_owned())
    };
    let id = match arguments.words.as_slice() {
        [] if body["limit"].is_null() => return Err(expected()),
        [only] => OverrideId::parse(only),
        _ => None,
    };
    if let Some(id) = id {
        body["id"] = json!(id.to_string());
    } else {
        let pairs: Option<_> = arguments
            .words
            .iter()
            .map(|it| pair_or_address(it).ok())
            .collect();
        body["attributes"] = attributes_json(pairs.ok_or_else(expected)?)?;
    }
    let call = Call::post("/v1/overrides/remove", body.to_string().into());
    let removed: Page = parse(&target.send(call).await?)?;
    for one in &removed.overrides {
        let id = printable(one["id"].as_str().unwrap_or_default());
        output::line(format_args!("removed {id}"))?;
        warnings(one).for_each(|it| output::note(format_args!("warning: {it}")));
    }
    Ok(())
}

async fn change(
    mut body: Value,
    attributes: Vec<(String, String)>,
    options: &ChangeArguments,
    target: &Target,
) -> Result<(), Failure> {
    body["attributes"] = attributes_json(attributes)?;
    if options.lifetime.as_deref() == Some("period") {
        body["expires_at_ms"] = json!(period::end_ms(&body, target).await?);
    } else {
        body["for"] = json!(options.lifetime);
    }
    body["note"] = json!(options.note);
    if options.replace {
        body["replace"] = json!(true);
    }
    let call = Call::post(PATH, body.to_string().into());
    let set: Value = parse(&target.send(call).await?)?;
    match options.json {
        true => output::json(&set)?,
        false => output::line(table(std::slice::from_ref(&set)))?,
    }
    let tiers = higher_tiers(&set, target).await;
    let all = warnings(&set).chain(clock_warning(&set)).chain(tiers);
    all.for_each(|it| output::note(format_args!("warning: {it}")));
    Ok(())
}

/// Names the tiers that allow more than an override that was just set, because it replaces them too.
async fn higher_tiers(set: &Value, target: &Target) -> Option<String> {
    let number = set["value"].as_u64()?;
    let response = target.send(Call::read("/v1/policies")).await.ok()?;
    let policies: Value = parse(&response).ok()?;
    let mut limits = policies["limits"].as_array()?.iter();
    let limit = limits.find(|it| it["policy"] == set["policy"] && it["name"] == set["limit"])?;
    let attribute = limit["tier_attribute"].as_str()?;
    let mut higher = Vec::new();
    // A limit that reads a setting from an attribute has only the default tier.
    for tier in limit["tiers"].as_array().filter(|it| it.len() > 1)? {
        let size = tier["limit"].as_u64();
        if size.is_none_or(|it| it > number) {
            let size = size.map_or_else(|| "unlimited".to_owned(), grouped);
            higher.push(match tier["value"].as_str() {
                Some(value) => format!("{attribute}={value} ({size})"),
                None => format!("any other {attribute} ({size})"),
            });
        }
    }
    if higher.len() > MAX_NAMED_TIERS {
        let more = higher.split_off(MAX_NAMED_TIERS).len();
        higher.push(format!("and {more} more"));
    }
    (!higher.is_empty()).then(|| {
        printable(&format!(
            "the override replaces every tier, and these allow more: {}; remove it if the customer moves to one",
            higher.join(", ")
        ))
    })
}

/// Warns if an override that was just set expires by a clock that differs from this machine's.
fn clock_warning(set: &Value) -> Option<String> {
    set["expires_at_ms"].as_u64()?;
    let (there, here) = (
        set["set_at_ms"].as_u64()?,
        TokioClock::system_unix_seconds() * 1000,
    );
    let direction = if there < here { "behind" } else { "ahead of" };
    (there.abs_diff(here) > MAX_CLOCK_DIFFERENCE_MS).then(|| {
        format!(
            "the node's clock is {direction} this machine's; if it is wrong, the expiry is off by {} on the other nodes",
            duration::render_rounded(Nanos::from_millis(there.abs_diff(here)))
        )
    })
}

fn warnings(one: &Value) -> impl Iterator<Item = String> {
    let warnings = one["warnings"].as_array().into_iter().flatten();
    warnings.filter_map(Value::as_str).map(printable)
}

/// All overrides, oldest first.
async fn fetch_all(target: &Target) -> Result<Vec<Value>, Failure> {
    let (mut all, mut path) = (Vec::new(), PATH.to_owned());
    loop {
        let page: Page = target.get(&path).await?;
        all.extend(page.overrides);
        let Some(next) = page.next else { break };
        path = format!("{PATH}?after={next}");
    }
    all.sort_by_cached_key(|it| it["set_at_ms"].as_u64());
    Ok(all)
}

fn table(overrides: &[Value]) -> Table {
    let now = TokioClock::system_unix_seconds();
    let mut table = Table::default();
    table.row([
        "id",
        "policy",
        "limit",
        "attributes",
        "value",
        "expires",
        "note",
    ]);
    for one in overrides {
        let text = |field: &str, absent: &str| {
            let number = || one[field].as_u64().map(|it| it.to_string());
            let text = one[field].as_str().map(printable).or_else(number);
            text.unwrap_or_else(|| absent.to_owned())
        };
        let attributes = one["attributes"].as_object().map(|attributes| {
            let pairs = attributes.iter();
            let pairs = pairs.map(|(name, it)| format!("{name}={}", it.as_str().unwrap_or("")));
            printable(&pairs.collect::<Vec<_>>().join(", "))
        });
        let left = one["expires_at_ms"].as_u64().map(|at| {
            let seconds = (at / 1000).saturating_sub(now);
            let span = Nanos::from_millis(seconds.saturating_mul(1000));
            format!("in {}", duration::render_rounded(span))
        });
        let inactive = one["inactive"].as_str().map(printable);
        let inactive = inactive.map(|why| format!("INACTIVE: {why}. "));
        table.row([
            text("id", ""),
            text("policy", "(all)"),
            text("limit", "-"),
            attributes.unwrap_or_else(|| "(all keys)".to_owned()),
            text("value", "blocked"),
            left.unwrap_or_else(|| "never".to_owned()),
            inactive.unwrap_or_default() + &text("note", ""),
        ]);
    }
    table
}
