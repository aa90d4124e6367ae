//! `tollgate events` and `tollgate usage`. The released `Command` is exhaustive, so they have an enum of their own.

use std::{path::PathBuf, slice};

use clap::{ArgMatches, Args, FromArgMatches as _, Subcommand};
use jiff::tz::TimeZone;
use tollgate_events::usage::Period;

use super::{OperatorTarget, tls};

#[derive(Debug, Subcommand)]
pub(crate) enum EventCommand {
    /// Show the cluster's recent thresholds, bans and changes
    Events(EventsArguments),
    /// Sum each key's usage from the nodes' event files
    Usage(UsageArguments),
}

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

impl EventCommand {
    /// `None` if the command line has another subcommand.
    pub(crate) fn parse(matches: &ArgMatches) -> Result<Option<Self>, clap::Error> {
        if !matches.subcommand_name().is_some_and(Self::has_subcommand) {
            return Ok(None);
        }
        let mut command = Self::from_arg_matches(matches)?;
        if let Self::Events(arguments) = &mut command {
            tls::apply(matches, slice::from_mut(&mut arguments.target.to))?;
        }
        Ok(Some(command))
    }
}
