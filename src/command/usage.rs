//! `tollgate usage`: prints each key's usage by period, and says what the records lack.

mod cluster;

use std::{
    fmt::Display,
    io::{self, BufWriter, Write as _},
    net::SocketAddr,
    ops::Range,
    path::Path,
};

use jiff::{
    Timestamp,
    civil::{Date, DateTime},
    tz::TimeZone,
};
use tollgate_events::usage::{Ledger, Query, Report, directory};
use tollgate_logs::format::printable;
use tollgate_node::TokioClock;

use self::cluster::Missing;
use super::{Exit, Failure, operator::Target};
use crate::{arguments::UsageArguments, output};

/// How far the first record may be from the time in `--metering-began`.
const BEGINNING_MARGIN_MS: i64 = 60_000;

const HOW_TO_ADD: &str =
    "if a node's usage is missing, start that node, or add a copy of its data directory with --add";

pub(super) async fn run(arguments: UsageArguments) -> Result<Exit, Failure> {
    let query = query(&arguments)?;
    let mut ledger = Ledger::new(query.clone());
    if let Some(text) = &arguments.metering_began {
        ledger.set_metering_began(beginning(text, &arguments.time_zone)?);
    }
    let files = || arguments.files.iter().chain(&arguments.add);
    // Asking the cluster can take minutes.
    files().try_for_each(|file| require_file(file))?;
    let asks_cluster = arguments.files.is_empty();
    let mut missing = Vec::new();
    if asks_cluster {
        let target = Target::new(&arguments.connection)?;
        missing = cluster::add_members(&mut ledger, &target, &query).await?;
    }
    // Another member may have some of a missing member's files.
    let in_cluster = Vec::from_iter(missing.iter().map(|it| ledger.records_of(&it.member)));
    for file in files() {
        match file.is_dir() {
            true => read_folder(&mut ledger, file)?,
            false => ledger.read(file).map_err(|cause| located(file, cause))?,
        }
    }
    let missing = missing.iter().zip(in_cluster);
    let missing = missing.filter(|(it, count)| ledger.records_of(&it.member) == *count);
    let warnings = Vec::from_iter(missing.map(|(Missing { member, cause }, _)| {
        format!("the usage of {member} is missing: {cause}")
    }));
    let mut report = ledger
        .report()
        .map_err(|error| Failure::Usage(error.to_string()))?;
    report.warnings.splice(..0, warnings);
    print(&report, &arguments)?;
    if asks_cluster && report.warnings.iter().any(|text| text.contains("missing")) {
        output::note(HOW_TO_ADD);
    }
    match report.warnings.is_empty() {
        true => Ok(Exit::Done),
        false => Ok(Exit::Refused),
    }
}

fn query(arguments: &UsageArguments) -> Result<Query, Failure> {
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
    Ok(Query {
        by: arguments.by,
        time_zone: zone.clone(),
        from,
        to,
        local_times: [&arguments.from, &arguments.to].map(|text| local_time(text.as_deref()?)),
        is_whole: arguments.whole,
        over: arguments.over,
    })
}

fn require_file(file: &Path) -> Result<(), Failure> {
    if !file.exists() && file.to_string_lossy().contains('=') {
        let advice = "no such file; for a customer's current usage, run `tollgate keys show`";
        return Err(located(file, advice));
    }
    match file.metadata() {
        Err(cause) if file != Path::new("-") => Err(located(file, cause)),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn print(report: &Report<'_>, arguments: &UsageArguments) -> io::Result<()> {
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
    Ok(())
}

fn read_folder(ledger: &mut Ledger, folder: &Path) -> Result<(), Failure> {
    let now = TokioClock::system_unix_seconds() * 1000;
    let unwritten = directory::journal_events(folder, now);
    let mut unwritten = unwritten.map_err(|cause| located(folder, cause))?;
    for file in directory::event_files(folder).map_err(|cause| located(folder, cause))? {
        ledger.read(&file).map_err(|cause| located(&file, cause))?;
    }
    let read = unwritten.try_for_each(|text| ledger.read_text(text.as_bytes(), folder));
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
        let is_url = text.contains("://") || text.parse::<SocketAddr>().is_ok();
        let advice = if is_url {
            "; name the node with --node"
        } else {
            ""
        };
        Failure::Usage(format!(
            "{flag}: expected a date or a time, such as 2026-11-01 or 2026-11-15T14:20:00Z{advice}"
        ))
    })
}
