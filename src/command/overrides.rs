//! `tollgate overrides`: sets, lists, removes, exports and imports overrides and blocks.

mod address_list;
mod csv_table;
mod import;
mod import_file;
mod period;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};
use tollgate_api::{
    body::{LoadedLimitBody, OverrideBody, OverridesBody, PoliciesBody, ValueBody},
    duration,
};
use tollgate_limit::{DEFAULT_POLICY, Nanos, OverrideId};
use tollgate_logs::format::{Table, grouped};
use tollgate_node::TokioClock;

use super::{
    Exit, Failure,
    operator::{Target, parse, print_json, replace_unprintable, with_policy_advice},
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

/// A list of overrides with any fields that this release does not know, which an export must keep.
#[derive(Deserialize, Serialize)]
struct Verbatim {
    overrides: Vec<Value>,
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
            let print = |page: Vec<Value>| Ok(page.iter().try_for_each(output::json)?);
            fetch_pages(&Target::new(&arguments.connection)?, print).await?;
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
    let body = json!({"policy": policy, "limit": limit, "value": ValueBody::from(arguments.value)});
    let changed = change(body, arguments.attributes, &arguments.change, &target).await;
    changed.map_err(|failure| with_policy_advice(failure, Some(limit)))
}

async fn block(arguments: BlockArguments) -> Result<(), Failure> {
    let target = Target::new(&arguments.change.connection)?;
    let body = json!({"policy": arguments.policy, "block": true});
    change(body, arguments.attributes, &arguments.change, &target).await
}

async fn list(arguments: &ListArguments) -> Result<(), Failure> {
    let target = Target::new(&arguments.connection)?;
    if arguments.json {
        let mut overrides: Vec<Value> = fetch_all(&target).await?;
        overrides.sort_by_key(|one| one["set_at_ms"].as_u64());
        return Ok(output::json(&Verbatim { overrides })?);
    }
    let mut bodies: Vec<OverrideBody> = fetch_all(&target).await?;
    bodies.sort_by_key(|one| one.set_at_ms);
    for one in &bodies {
        let id = replace_unprintable(&one.id);
        warnings(one).for_each(|it| output::note(format_args!("warning: {id}: {it}")));
    }
    match bodies.is_empty() {
        true => output::line("no overrides")?,
        false => output::line(table(&bodies))?,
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
    let found = loaded_limit(policy, limit, target).await?;
    let key = found.iter().flat_map(|found| &found.key);
    let key = Vec::from_iter(key.map(|name| format!("{name}=VALUE")));
    match key.is_empty() {
        true => Ok(()),
        false => Err(Failure::Usage(replace_unprintable(&format!(
            "this would change {policy}/{limit} for every key; add {} for one, or pass --all-keys",
            key.join(" ")
        )))),
    }
}

async fn loaded_limit(
    policy: &str,
    name: &str,
    target: &Target,
) -> Result<Option<LoadedLimitBody>, Failure> {
    let loaded: PoliciesBody = target.get("/v1/policies").await?;
    let mut limits = loaded.limits.into_iter();
    Ok(limits.find(|limit| limit.policy == policy && limit.name == name))
}

fn attributes_json(attributes: Vec<(String, String)>) -> Result<Value, Failure> {
    let mut members = Map::new();
    for (name, value) in attributes {
        if members.insert(name.clone(), value.into()).is_some() {
            let name = replace_unprintable(&name);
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
    let removed: OverridesBody = parse(&target.send(call).await?)?;
    for one in &removed.overrides {
        output::line(format_args!("removed {}", replace_unprintable(&one.id)))?;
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
    let response = target.send(call).await?;
    let set: OverrideBody = parse(&response)?;
    match options.json {
        true => print_json(&response)?,
        false => output::line(table(std::slice::from_ref(&set)))?,
    }
    let tiers = higher_tiers(&set, target).await;
    let all = warnings(&set).chain(clock_warning(&set)).chain(tiers);
    all.for_each(|it| output::note(format_args!("warning: {it}")));
    Ok(())
}

/// Names the tiers that allow more than an override that was just set, because it replaces them too.
async fn higher_tiers(set: &OverrideBody, target: &Target) -> Option<String> {
    let Some(ValueBody::Units(number)) = set.value else {
        return None;
    };
    let limit = loaded_limit(set.policy.as_ref()?, set.limit.as_ref()?, target)
        .await
        .ok()??;
    // A limit that reads a setting from an attribute has only the default tier.
    let attribute = limit.tier_attribute.filter(|_| limit.tiers.len() > 1)?;
    let mut higher = Vec::new();
    for tier in limit.tiers {
        if tier.limit.is_none_or(|size| size > number) {
            let size = tier.limit.map_or_else(|| "unlimited".to_owned(), grouped);
            higher.push(match tier.value {
                Some(value) => format!("{attribute}={value} ({size})"),
                None => format!("any other {attribute} ({size})"),
            });
        }
    }
    if higher.len() > MAX_NAMED_TIERS {
        let more = higher.split_off(MAX_NAMED_TIERS).len();
        higher.push(format!("and {more} more"));
    }
    let advice = match set.attributes {
        Some(_) => "; remove it if the customer moves to one",
        None => "",
    };
    (!higher.is_empty()).then(|| {
        replace_unprintable(&format!(
            "the override replaces every tier, and these allow more: {}{advice}",
            higher.join(", ")
        ))
    })
}

/// Warns if an override that was just set expires by a clock that differs from this machine's.
fn clock_warning(set: &OverrideBody) -> Option<String> {
    let there = set.expires_at_ms.and(Some(set.set_at_ms))?;
    let here = TokioClock::system_unix_seconds() * 1000;
    let direction = if there < here { "behind" } else { "ahead of" };
    (there.abs_diff(here) > MAX_CLOCK_DIFFERENCE_MS).then(|| {
        format!(
            "the node's clock is {direction} this machine's; if it is wrong, the expiry is off by {} on the other nodes",
            duration::render_rounded(Nanos::from_millis(there.abs_diff(here)))
        )
    })
}

fn warnings(one: &OverrideBody) -> impl Iterator<Item = String> {
    one.warnings
        .iter()
        .map(|warning| replace_unprintable(warning))
}

/// All overrides, in the order of their ids.
pub(super) async fn fetch_all<T: DeserializeOwned>(target: &Target) -> Result<Vec<T>, Failure> {
    let mut all = Vec::new();
    let keep = |page| {
        all.extend(page);
        Ok(())
    };
    fetch_pages(target, keep).await?;
    Ok(all)
}

async fn fetch_pages<T: DeserializeOwned>(
    target: &Target,
    mut visit: impl FnMut(Vec<T>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    #[derive(Deserialize)]
    struct Page<T> {
        overrides: Vec<T>,
        next: Option<String>,
    }
    let mut path = PATH.to_owned();
    loop {
        let Page { overrides, next } = target.get(&path).await?;
        visit(overrides)?;
        let Some(next) = next else { return Ok(()) };
        path = format!("{PATH}?after={next}");
    }
}

fn table(overrides: &[OverrideBody]) -> Table {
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
        let attributes = one.attributes.as_ref().map(|attributes| {
            let pairs = attributes
                .iter()
                .map(|(name, value)| format!("{name}={value}"));
            pairs.collect::<Vec<_>>().join(", ")
        });
        let value = match one.value {
            Some(ValueBody::Units(units)) => units.to_string(),
            Some(ValueBody::Unlimited(_)) => "unlimited".to_owned(),
            None => "blocked".to_owned(),
        };
        let left = one.expires_at_ms.map(|at| {
            let seconds = (at / 1000).saturating_sub(now);
            let span = Nanos::from_millis(seconds.saturating_mul(1000));
            format!("in {}", duration::render_rounded(span))
        });
        let inactive = one
            .inactive
            .as_ref()
            .map(|why| format!("INACTIVE: {why}. "));
        let note = inactive.unwrap_or_default() + &one.note;
        let cells = [
            one.id.as_str(),
            one.policy.as_deref().unwrap_or("(all)"),
            one.limit.as_deref().unwrap_or("-"),
            attributes.as_deref().unwrap_or("(all keys)"),
            &value,
            left.as_deref().unwrap_or("never"),
            &note,
        ];
        table.row(cells.map(replace_unprintable));
    }
    table
}
