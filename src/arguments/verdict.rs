//! The flags of `tollgate bench --verdict`.

use std::path::PathBuf;

use clap::{ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};

use super::pair;
use crate::config::NodeUrl;

#[derive(Debug, Default, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct VerdictOptions {
    /// Compare the cluster with an exact limiter, while you cause a fault; exit with 1 if it fails
    #[arg(long, requires = "policies", conflicts_with_all = ["quic", "connections", "in_flight"])]
    pub(crate) verdict: bool,
    /// The policy file or folder that the cluster runs
    #[arg(long, value_name = "PATH", requires = "verdict")]
    pub(crate) policies: Option<PathBuf>,
    /// Also charge counters that real users share
    #[arg(long, requires = "verdict")]
    pub(crate) allow_shared: bool,
    /// Also charge limits with `meter`, whose usage records then name invented keys
    #[arg(long, requires = "verdict")]
    pub(crate) allow_billed: bool,
    /// Attributes of every check. Missing key attributes are invented, and so is `{}` in a value
    #[arg(value_name = "NAME=VALUE", value_parser = pair, requires = "verdict")]
    pub(crate) attributes: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) bench: BenchFlags,
}

/// What the released `BenchArguments` cannot hold of its own flags.
#[derive(Debug, Default)]
pub(crate) struct BenchFlags {
    /// The values of `--to` after the first.
    pub(crate) more_nodes: Vec<NodeUrl>,
    /// `--clients`, unless it has its default.
    pub(crate) clients: Option<u32>,
}

/// Adapts the released flags of `bench`.
pub(super) fn adapt_flags(bench: Command) -> Command {
    bench
        .mut_arg("to", |to| to.action(ArgAction::Append).value_delimiter(','))
        .mut_arg("seconds", |flag| {
            flag.default_value_if("verdict", "true", "30")
        })
}

impl FromArgMatches for BenchFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let is_given =
            matches.value_source("clients") == Some(clap::parser::ValueSource::CommandLine);
        Ok(Self {
            more_nodes: matches
                .get_many("to")
                .into_iter()
                .flatten()
                .skip(1)
                .cloned()
                .collect(),
            clients: matches.get_one("clients").copied().filter(|_| is_given),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        Self::from_arg_matches(matches).map(|flags| *self = flags)
    }
}

impl Args for BenchFlags {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
