//! The flags of `tollgate bench --verdict`.

use std::path::PathBuf;

use clap::Args;

use super::pair;

#[derive(Debug, Default, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct VerdictArguments {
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
    #[arg(long)]
    pub(crate) allow_billed: bool,
    /// Attributes of every check of --verdict. Missing key attributes are invented, and so is `{}` in a value
    #[arg(value_name = "NAME=VALUE", value_parser = pair, requires = "verdict")]
    pub(crate) attributes: Vec<(String, String)>,
}
