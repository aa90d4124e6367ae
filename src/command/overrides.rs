//! `tollgate overrides`: sets, lists, removes, exports and imports overrides and blocks.

use std::{collections::BTreeSet, io, path::Path};

use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tollgate_api::duration;
use tollgate_limit::{Nanos, TierNumber};
use tollgate_logs::format::Table;
use tollgate_node::TokioClock;

use super::{
    Exit, Failure, files,
    operator::{parse, printable, send},
};
use crate::{
    arguments::{OperatorTarget, OverrideOptions, OverridesCommand},
    http_client::Call,
    output,
};

const PATH: &str = "/v1/overrides";
/// The most overrides and bytes in one request of an import. The node accepts 1,000 and 1 MiB.
const BATCH_OVERRIDES: usize = 1_000;
const BATCH_BYTES: usize = 512 << 10;

#[derive(Deserialize, Serialize)]
struct Page {
    overrides: Vec<Value>,
    #[serde(skip_serializing)]
    next: Option<String>,
}

pub(super) async fn run(command: OverridesCommand) -> Result<Exit, Failure> {
    match command {
        OverridesCommand::Set {
            limit,
            value,
            policy,
            attributes,
            options,
        } => {
            let (policy, limit) = match (limit.split_once('/'), policy.as_deref()) {
                (Some((named, limit)), given) if given.is_none_or(|it| it == named) => {
                    (Some(named), limit)
                }
                (_, given) => (given, limit.as_str()),
            };
            let value = match value {
                TierNumber::Units(units) => json!(units),
                TierNumber::Unlimited => json!("unlimited"),
            };
            let body = json!({"policy": policy, "limit": limit, "value": value});
            set(body, attributes, &options).await?;
        }
        OverridesCommand::Block {
            policy,
            attributes,
            options,
        } => {
            set(
                json!({"policy": policy, "block": true}),
                attributes,
                &options,
            )
            .await?;
        }
        OverridesCommand::List { json, target } => {
            let (overrides, next) = (list(&target).await?, None);
            for one in overrides.iter().filter(|_| !json) {
                let id = printable(one["id"].as_str().unwrap_or_default());
                warnings(one).for_each(|it| output::note(format_args!("warning: {id}: {it}")));
            }
            match json {
                true => output::json(&Page { overrides, next })?,
                false if overrides.is_empty() => output::line("no overrides")?,
                false => output::line(table(&overrides))?,
            }
        }
        OverridesCommand::Remove { id, target } => {
            let path = format!("{PATH}/{id}");
            let call = Call {
                method: Method::DELETE,
                ..Call::read(&path)
            };
            send(&target, call).await?;
            output::line(format_args!("removed {id}"))?;
        }
        OverridesCommand::Export { target } => {
            list(&target).await?.iter().try_for_each(output::json)?;
        }
        OverridesCommand::Import { file, target } => import(&file, &target).await?,
    }
    Ok(Exit::Done)
}

async fn set(
    mut body: Value,
    attributes: Vec<(String, String)>,
    options: &OverrideOptions,
) -> Result<(), Failure> {
    let mut members = Map::new();
    for (name, value) in attributes {
        if members.insert(name.clone(), value.into()).is_some() {
            let name = printable(&name);
            return Err(Failure::Usage(format!("attribute `{name}` is given twice")));
        }
    }
    body["attributes"] = json!((!members.is_empty()).then_some(members));
    body["for"] = json!(options.lifetime);
    body["note"] = json!(options.note);
    let call = Call::post(PATH, body.to_string().into());
    let set: Value = parse(&send(&options.target, call).await?)?;
    match options.json {
        true => output::json(&set)?,
        false => output::line(table(std::slice::from_ref(&set)))?,
    }
    warnings(&set).for_each(|it| output::note(format_args!("warning: {it}")));
    Ok(())
}

fn warnings(one: &Value) -> impl Iterator<Item = String> {
    let warnings = one["warnings"].as_array().into_iter().flatten();
    warnings.filter_map(Value::as_str).map(printable)
}

/// All overrides, oldest first.
async fn list(target: &OperatorTarget) -> Result<Vec<Value>, Failure> {
    let (mut all, mut path) = (Vec::new(), PATH.to_owned());
    loop {
        let page: Page = parse(&send(target, Call::read(&path)).await?)?;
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

async fn import(file: &Path, target: &OperatorTarget) -> Result<(), Failure> {
    let text = match file == Path::new("-") {
        true => io::read_to_string(io::stdin())
            .map_err(|error| Failure::Usage(format!("standard input: {error}")))?,
        false => files::read(file)?,
    };
    let all = read_overrides(&text);
    let all = all.map_err(|error| Failure::Usage(format!("{}: {error}", file.display())))?;
    let (mut next, mut progress) = (0, Import::default());
    while next < all.len() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(value) = all.get(next)
            && batch.len() < BATCH_OVERRIDES
            && bytes < BATCH_BYTES
        {
            next += 1;
            bytes += value.to_string().len();
            batch.push(FileEntry {
                position: next,
                value,
            });
        }
        progress.send_batch(batch, target).await?;
    }
    let Import {
        imported,
        unfit,
        warnings,
    } = progress;
    for warning in warnings {
        output::note(format_args!("warning: {warning}"));
    }
    let expired = all.len() - imported - unfit;
    let mut summary = format!("imported {imported}, skipped {expired} expired");
    if unfit > 0 {
        summary = format!("{summary} and {unfit} inactive");
    }
    output::line(summary)?;
    Ok(())
}

/// The progress of an import.
#[derive(Default)]
struct Import {
    imported: usize,
    /// The exported overrides that were skipped, because they do not fit the node's policies.
    unfit: usize,
    /// The node's distinct warnings about the imported overrides.
    warnings: BTreeSet<String>,
}

/// An override of the imported file.
struct FileEntry<'a> {
    /// Counted from 1.
    position: usize,
    value: &'a Value,
}

impl Import {
    /// Sends a batch, which the node accepts whole or not at all.
    ///
    /// An exported override has an `id`, and was valid once. If the node refuses it, it no longer fits the policies and
    /// is skipped. Any other refused override is a mistake in the file, and ends the import.
    async fn send_batch(
        &mut self,
        batch: Vec<FileEntry<'_>>,
        target: &OperatorTarget,
    ) -> Result<(), Failure> {
        let mut unsent = vec![batch];
        while let Some(mut part) = unsent.pop() {
            // An override that expires before its request arrives would fail the whole request.
            let soon_ms = (TokioClock::system_unix_seconds() + 2) * 1000;
            part.retain(|it| {
                it.value["expires_at_ms"]
                    .as_u64()
                    .is_none_or(|at| at > soon_ms)
            });
            if part.is_empty() {
                continue;
            }
            let values: Vec<_> = part.iter().map(|it| it.value).collect();
            let body = json!({"overrides": values}).to_string();
            let failure = match send(target, Call::post(PATH, body.into())).await {
                Ok(response) => {
                    let set: Page = parse(&response)?;
                    self.warnings
                        .extend(set.overrides.iter().flat_map(warnings));
                    self.imported += part.len();
                    continue;
                }
                Err(failure) => failure,
            };
            let Some((index, message)) = refused_entry(&failure, &part) else {
                return Err(self.stopped(&failure, &failure.to_string()));
            };
            if part.remove(index).value["id"].is_null() {
                return Err(self.stopped(&failure, &message));
            }
            output::note(format_args!("skipped: {message}"));
            self.unfit += 1;
            // Each response names only one override. Halving keeps the requests small if many are refused.
            let second_half = part.split_off(part.len() / 2);
            unsent.extend([second_half, part]);
        }
        Ok(())
    }

    fn stopped(&self, failure: &Failure, message: &str) -> Failure {
        let imported = self.imported;
        let message =
            format!("{message} ({imported} were imported before this; importing again is safe)");
        match failure.exit() == Exit::Usage {
            true => Failure::Usage(message),
            false => Failure::Runtime(message),
        }
    }
}

/// Reads a sequence of JSON values, each an override, a list of them, or a page of `GET /v1/overrides`.
fn read_overrides(text: &str) -> Result<Vec<Value>, serde_json::Error> {
    let text = text.trim_start_matches('\u{feff}');
    let mut all = Vec::new();
    for value in serde_json::Deserializer::from_str(text).into_iter::<Value>() {
        let mut value = value?;
        if let Some(page) = value.get_mut("overrides") {
            value = page.take();
        }
        match value.as_array_mut() {
            Some(list) => all.append(list),
            None => all.push(value),
        }
    }
    Ok(all)
}

/// The index of the override that the node refused among those `sent`, and the node's message, reworded to name the
/// override by its position in the file.
fn refused_entry(failure: &Failure, sent: &[FileEntry<'_>]) -> Option<(usize, String)> {
    let message = failure.to_string();
    let (before, rest) = message.split_once("overrides[")?;
    let (index, after) = rest.split_once("].")?;
    let index: usize = index.parse().ok()?;
    let position = sent.get(index)?.position;
    Some((
        index,
        format!("{before}override {position} of the file: {after}"),
    ))
}
