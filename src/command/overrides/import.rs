//! `tollgate overrides import`: sends the rows of a file in batches, and reports what was not imported.
//!
//! Invariant: the command succeeds only if every row was imported, has expired, lists the deployment's own addresses,
//! or is from an export and no longer fits the policies.

use std::{collections::BTreeMap, mem};

use http::StatusCode;
use serde_json::{Value, json};
use tollgate_api::body::{OverrideBody, OverridesBody, PoliciesBody};
use tollgate_limit::{OverrideId, is_mask};
use tollgate_node::TokioClock;

use super::{
    PATH, address_list, clock_warning,
    csv_table::changed_value,
    import_file::{self, Row},
    warnings,
};
use crate::{
    arguments::ImportArguments,
    command::{
        Exit, Failure,
        operator::{Target, describe_error, parse, replace_unprintable, require_success},
    },
    http_client::{Answer, Call},
    output,
};

/// The most overrides and bytes in one request. A node stores a batch without yielding to checks, so it is small.
const BATCH_OVERRIDES: usize = 250;
const BATCH_BYTES: usize = 512 << 10;
/// The most rows that a note about spared addresses names.
const MAX_NAMED: usize = 20;
const OTHER_SECRET: &str = "this mask was exported from a cluster with another secret, unless the row was edited, and \
                            then selects nothing here; set it again with the credential";

pub(super) async fn run(arguments: &ImportArguments) -> Result<(), Failure> {
    let target = &Target::new(&arguments.connection)?;
    let ImportArguments { file, defaults, .. } = arguments;
    let in_file = |problem: String| {
        Failure::Usage(replace_unprintable(&format!(
            "{}: {problem}",
            file.display()
        )))
    };
    let text = import_file::read_text(file).map_err(|error| in_file(error.to_string()))?;
    let loaded = match import_file::is_csv(&text) {
        true => target.get("/v1/policies").await?,
        false => PoliciesBody::default(),
    };
    let mut rows = import_file::rows(&text, &loaded.limits, defaults).map_err(in_file)?;
    if rows.is_empty() {
        output::note("warning: the file has no rows");
    }
    if rows.iter().any(|row| row.is_listed) {
        let loaded = target.get("/v1/policies?networks").await?;
        let own = address_list::own_networks(&loaded, defaults.policy.as_deref());
        let spared;
        (rows, spared) = address_list::spare(rows, &own);
        note_spared(&spared);
    }
    let mut import = Import::default();
    let sent = import.send_all(&rows, target).await;
    for (first, count) in import.warnings.values() {
        match count - 1 {
            0 => output::note(format_args!("warning: {first}")),
            more => output::note(format_args!("warning: {first} (and {more} more like it)")),
        }
    }
    let Import {
        imported, unfit, ..
    } = import;
    sent.map_err(|failure| {
        let message =
            format!("{failure} ({imported} were imported before this; importing again is safe)");
        match failure.exit() == Exit::Usage {
            true => Failure::Usage(message),
            false => Failure::Runtime(message),
        }
    })?;
    let mut summary = format!(
        "imported {imported}, skipped {} expired",
        rows.len() - imported - unfit
    );
    if unfit > 0 {
        summary = format!("{summary} and {unfit} inactive");
    }
    Ok(output::line(summary)?)
}

fn note_spared(spared: &[String]) {
    for text in spared.iter().take(MAX_NAMED) {
        output::note(format_args!("skipped: {text}"));
    }
    if !spared.is_empty() {
        output::note(format_args!(
            "rows with private, trusted or exempt addresses, which were left out: {}; to block such addresses, \
             use `overrides block`, or a CSV file with the column `ip`",
            spared.len()
        ));
    }
}

/// The progress of an import.
#[derive(Default)]
struct Import {
    imported: usize,
    /// The exported overrides that were skipped, because they do not fit the node's policies.
    unfit: usize,
    /// The first warning and the number of warnings, by their cause, which is the text before a semicolon.
    warnings: BTreeMap<String, (String, usize)>,
}

impl Import {
    async fn send_all(&mut self, rows: &[Row], target: &Target) -> Result<(), Failure> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for row in rows {
            bytes += row.value.to_string().len();
            batch.push(row);
            if batch.len() == BATCH_OVERRIDES || bytes >= BATCH_BYTES {
                self.send_batch(mem::take(&mut batch), target).await?;
                bytes = 0;
            }
        }
        self.send_batch(batch, target).await
    }

    /// Sends a batch, which the node accepts whole or not at all.
    async fn send_batch(&mut self, batch: Vec<&Row>, target: &Target) -> Result<(), Failure> {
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
            let values: Vec<_> = part.iter().map(|it| &it.value).collect();
            let body = json!({"overrides": values}).to_string();
            let response = target.exchange(Call::post(PATH, body.into())).await?;
            let Some((index, field)) = refused_field(&response).filter(|it| it.0 < part.len())
            else {
                let set: OverridesBody = parse(&require_success(response)?)?;
                part.iter()
                    .zip(&set.overrides)
                    .for_each(|(row, set)| self.record(row, set));
                continue;
            };
            let row = part.remove(index);
            let message = describe_error(&response);
            let message = message.replacen(
                &format!("overrides[{index}]."),
                &format!("{}: ", row.place),
                1,
            );
            if !is_outdated_export(&row.value, response.status, &field) {
                return Err(Failure::Usage(message));
            }
            output::note(format_args!("skipped: {message}"));
            self.unfit += 1;
            // Each response names only one override. Halving keeps the requests small if many are refused.
            let second_half = part.split_off(part.len() / 2);
            unsent.extend([second_half, part]);
        }
        Ok(())
    }

    fn record(&mut self, row: &Row, set: &OverrideBody) {
        self.imported += 1;
        let mut values = row.value["attributes"]
            .as_object()
            .into_iter()
            .flat_map(|it| it.values());
        let has_mask = values.any(|it| it.as_str().is_some_and(is_mask));
        // An id is a hash of the override's target, with the same secret as a mask.
        let is_foreign = has_mask && is_export(&row.value) && row.value["id"] != set.id;
        let own = is_foreign.then(|| OTHER_SECRET.to_owned());
        let own = own.or_else(|| changed_value(&row.value).filter(|_| !is_export(&row.value)));
        for warning in warnings(set).chain(own).chain(clock_warning(set)) {
            let cause = warning.split(';').next().unwrap_or_default().to_owned();
            let first = || (format!("{}: {warning}", row.place), 0);
            self.warnings.entry(cause).or_insert_with(first).1 += 1;
        }
    }
}

/// The index in its batch of the override that the node refused, and the field at fault.
fn refused_field(response: &Answer) -> Option<(usize, String)> {
    let problem: Value = parse(response)
        .ok()
        .filter(|_| response.status.is_client_error())?;
    let (index, field) = problem["field"]
        .as_str()?
        .strip_prefix("overrides[")?
        .split_once("].")?;
    Some((index.parse().ok()?, field.to_owned()))
}

/// Whether a node wrote this row. A table's own `id` does not count.
fn is_export(row: &Value) -> bool {
    row["id"].as_str().and_then(OverrideId::parse).is_some() && row["set_at_ms"].is_u64()
}

/// Whether a refused row is an exported one whose policy or limit has since been removed or changed.
fn is_outdated_export(row: &Value, status: StatusCode, field: &str) -> bool {
    let depends_on_policies = match row["block"] == true {
        true => row["inactive"].is_string() && field.starts_with("attributes."),
        false => field == "value" || field.starts_with("attributes."),
    };
    is_export(row) && (status == StatusCode::NOT_FOUND || depends_on_policies)
}
