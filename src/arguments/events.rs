//! The arguments of `tollgate events` and `tollgate usage`.

use std::path::PathBuf;

use clap::Args;
use jiff::tz::TimeZone;
use tollgate_events::usage::Period;

use super::OperatorTarget;

#[derive(Debug, Args)]
pub(crate) struct EventsArguments {
    #[command(flatten)]
    pub(crate) target: OperatorTarget,
    /// Print one line of JSON instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct UsageArguments {
    /// Event files of all nodes, plain or gzip; - reads standard input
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
    /// Print CSV instead of a table
    #[arg(long)]
    pub(crate) csv: bool,
}
