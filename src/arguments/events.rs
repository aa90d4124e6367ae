//! The arguments of `tollgate events` and `tollgate usage`.

use std::path::PathBuf;

use clap::{Args, builder::ArgPredicate};
use jiff::tz::TimeZone;
use tollgate_events::usage::Period;

use super::{ConnectionArguments, READ_TOKEN, connection::DEFAULT_URL};

#[derive(Debug, Args)]
pub(crate) struct EventsArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// Print one line of JSON instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
// Here, `--to` is the end of the period.
#[command(mut_arg("to", |flag| flag.long("node").conflicts_with("files")))]
// Files need no node, so `TOLLGATE_TO` does not matter to them.
#[command(mut_arg("to", |flag| flag.default_value_if("files", ArgPredicate::IsPresent, DEFAULT_URL)))]
#[command(mut_arg("token_file", |flag| flag.help(READ_TOKEN)))]
pub(crate) struct UsageArguments {
    /// Event files or data directories of all nodes, to read instead of asking the cluster; - reads standard input
    #[arg(value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    /// Event files or data directories of nodes that are gone, to add to the cluster's usage
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with = "files")]
    pub(crate) add: Vec<PathBuf>,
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
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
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
