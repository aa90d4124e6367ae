//! The arguments of `tollgate events` and `tollgate usage`.

use std::path::PathBuf;

use clap::Args;
use jiff::tz::TimeZone;
use tollgate_events::usage::Period;

use super::ConnectionArguments;

#[derive(Debug, Args)]
pub(crate) struct EventsArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// Print one line of JSON instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UsageArguments {
    /// Event files or data directories of all nodes; - reads standard input
    #[arg(value_name = "FILE", required = true)]
    pub(crate) files: Vec<PathBuf>,
    /// Period of each row
    #[arg(long, value_name = "PERIOD", default_value = "month")]
    pub(crate) by: Period,
    /// Time zone of the periods, such as Europe/Berlin
    #[arg(long, value_name = "ZONE", default_value = "UTC", value_parser = TimeZone::get)]
    pub(crate) time_zone: TimeZone,
    /// Keep only the rows with more than this many units
    #[arg(long, value_name = "UNITS")]
    pub(crate) over: Option<u64>,
    /// Sum the usage from this date or time, such as 2026-11-01
    #[arg(long, value_name = "TIME")]
    pub(crate) from: Option<String>,
    /// Sum the usage before this date or time
    #[arg(id = "end", long = "to", value_name = "TIME")]
    pub(crate) to: Option<String>,
    /// Sum the whole periods that end after --from and by --to, as for an invoice
    #[arg(long, requires = "end")]
    pub(crate) whole: bool,
    /// Date or time at which metering began, so that a first invoice needs no earlier records
    #[arg(long, value_name = "TIME", requires = "from")]
    pub(crate) metering_began: Option<String>,
    #[command(flatten)]
    pub(crate) format: UsageFormat,
}

#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct UsageFormat {
    /// Print CSV for a spreadsheet instead of a table
    #[arg(long)]
    pub(crate) csv: bool,
    /// Print one line of JSON, with unchanged values, instead of a table
    #[arg(long)]
    pub(crate) json: bool,
}
