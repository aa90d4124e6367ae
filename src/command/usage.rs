//! `tollgate usage`: prints each key's usage by period, and says what the files lack.

use std::{
    fmt::Display,
    io::{self, BufWriter, Write as _},
    ops::Range,
    path::Path,
};

use jiff::{
    Timestamp,
    civil::{Date, DateTime},
    tz::TimeZone,
};
use tollgate_events::usage::{Ledger, Query, directory};
use tollgate_logs::format::printable;
use tollgate_node::TokioClock;

use super::{Exit, Failure};
use crate::{arguments::UsageArguments, output};

/// How far the first record may be from the time in `--metering-began`.
const BEGINNING_MARGIN_MS: i64 = 60_000;

pub(super) fn run(arguments: &UsageArguments) -> Result<Exit, Failure> {
    let zone = &arguments.time_zone;
    let from = arguments
        .from
        .as_deref()
        .map(|text| unix_ms("--from", text, zone))
        .transpose()?;
    let to = arguments
        .to
        .as_deref()
        .map(|text| unix_ms("--to", text, zone))
        .transpose()?;
    if to.is_some() && from >= to {
        return Err(Failure::Usage("--to must be later than --from".to_owned()));
    }
    let mut ledger = Ledger::new(Query {
        by: arguments.by,
        time_zone: zone.clone(),
        from,
        to,
        local_times: [&arguments.from, &arguments.to].map(|text| local_time(text.as_deref()?)),
        is_whole: arguments.whole,
        over: arguments.over,
    });
    if let Some(text) = &arguments.metering_began {
        ledger.set_metering_began(beginning(text, zone)?);
    }
    for file in &arguments.files {
        if !file.exists() && file.to_string_lossy().contains('=') {
            let advice = "no such file; for a customer's current usage, run `tollgate keys show`";
            return Err(Failure::Usage(printable(&format!(
                "{}: {advice}",
                file.display()
            ))));
        }
        match file.is_dir() {
            true => read_folder(&mut ledger, file)?,
            false => ledger.read(file).map_err(|cause| located(file, cause))?,
        }
    }
    let report = ledger
        .report()
        .map_err(|error| Failure::Usage(error.to_string()))?;
    let mut out = BufWriter::new(io::stdout().lock());
    match (arguments.format.csv, arguments.format.json) {
        (true, _) => report.write_csv(&mut out)?,
        (false, true) => report.write_json(&mut out)?,
        (false, false) => report.write_table(&mut out)?,
    }
    out.flush()?;
    for note in report.notes() {
        output::note(printable(&note));
    }
    for warning in &report.warnings {
        output::note(format_args!("warning: {}", printable(warning)));
    }
    match report.warnings.is_empty() {
        true => Ok(Exit::Done),
        false => Ok(Exit::Refused),
    }
}

fn read_folder(ledger: &mut Ledger, folder: &Path) -> Result<(), Failure> {
    let now = TokioClock::system_unix_seconds() * 1000;
    let unwritten = directory::unwritten_events(folder, now);
    let unwritten = unwritten.map_err(|cause| located(folder, cause))?;
    for file in directory::event_files(folder).map_err(|cause| located(folder, cause))? {
        ledger.read(&file).map_err(|cause| located(&file, cause))?;
    }
    let read = ledger.read_text(unwritten.as_bytes(), folder);
    read.map_err(|cause| located(folder, cause))
}

fn located(path: &Path, cause: impl Display) -> Failure {
    Failure::Usage(printable(&format!("{}: {cause}", path.display())))
}

/// `None` if the text has an offset.
fn local_time(text: &str) -> Option<DateTime> {
    text.parse()
        .ok()
        .filter(|_| text.parse::<Timestamp>().is_err())
}

/// The time within which the records must begin. A date stands for its whole day.
fn beginning(text: &str, zone: &TimeZone) -> Result<Range<i64>, Failure> {
    let parse = |text: &str| unix_ms("--metering-began", text, zone);
    let time = parse(text)?;
    match text.parse().and_then(Date::tomorrow) {
        Ok(next_day) if !text.contains(['T', 't', ' ']) => Ok(time..parse(&next_day.to_string())?),
        Ok(_) | Err(_) => Ok(time - BEGINNING_MARGIN_MS..time + BEGINNING_MARGIN_MS),
    }
}

/// A date, or a time without an offset, is in `zone`.
fn unix_ms(flag: &str, text: &str, zone: &TimeZone) -> Result<i64, Failure> {
    let time = text
        .parse::<Timestamp>()
        .or_else(|_no_offset| zone.to_timestamp(text.parse::<DateTime>()?));
    time.map(Timestamp::as_millisecond).map_err(|_invalid| {
        Failure::Usage(format!(
            "{flag}: expected a date or a time, such as 2026-11-01 or 2026-11-15T14:20:00Z"
        ))
    })
}
