//! `tollgate usage`: prints each key's usage by day or month, as a table or as CSV.

use std::io::{self, BufWriter, Write as _};

use tollgate_events::usage::{Ledger, write_csv, write_table};
use tollgate_logs::format::printable;

use super::{Exit, Failure};
use crate::{arguments::UsageArguments, output};

pub(super) fn run(arguments: &UsageArguments) -> Result<Exit, Failure> {
    let mut ledger = Ledger::new(arguments.by, arguments.time_zone.clone());
    for file in &arguments.files {
        if !file.exists() && file.to_string_lossy().contains('=') {
            let advice = "no such file; for a customer's current usage, run `tollgate keys show`";
            return Err(Failure::Usage(printable(&format!(
                "{}: {advice}",
                file.display()
            ))));
        }
        let located = |cause| Failure::Usage(printable(&format!("{}: {cause}", file.display())));
        ledger.read(file).map_err(located)?;
    }
    ledger.require_events().map_err(Failure::Usage)?;
    let rows = ledger.report(arguments.over);
    let mut out = BufWriter::new(io::stdout().lock());
    match arguments.csv {
        true => write_csv(&mut out, &rows)?,
        false => write_table(&mut out, &rows)?,
    }
    out.flush()?;
    if !ledger.nodes.is_empty() {
        let nodes = Vec::from_iter(ledger.nodes.iter().map(|it| printable(it))).join(", ");
        output::note(format_args!("usage from these nodes: {nodes}"));
    }
    for warning in ledger.warnings() {
        output::note(format_args!("warning: {}", printable(&warning)));
    }
    Ok(Exit::Done)
}
