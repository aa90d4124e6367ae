//! The arguments of `tollgate overrides`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use tollgate_limit::{OverrideId, TierNumber};

use super::{OperatorTarget, pair};

/// Subcommands of `tollgate overrides`.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum OverridesCommand {
    /// Give one key, or all keys, another limit
    Set {
        /// Name of the limit, or POLICY/LIMIT
        #[arg(long, value_name = "NAME")]
        limit: String,
        /// The new limit: a number or "unlimited"
        #[arg(long, value_parser = value)]
        value: TierNumber,
        /// Policy that contains the limit [default: default]
        #[arg(long, value_name = "NAME")]
        policy: Option<String>,
        /// The key's attributes, such as user=alice; omit them to change all keys
        #[arg(value_name = "NAME=VALUE", value_parser = pair)]
        attributes: Vec<(String, String)>,
        /// The expiry and note.
        #[command(flatten)]
        options: OverrideOptions,
    },
    /// Refuse every check that has all of these attributes
    Block {
        /// Block only in this policy [default: all policies]
        #[arg(long, value_name = "NAME")]
        policy: Option<String>,
        /// Attributes such as ip=203.0.113.0/24, or a masked key from `tollgate top`
        #[arg(value_name = "NAME=VALUE", value_parser = pair, required = true)]
        attributes: Vec<(String, String)>,
        /// The expiry and note.
        #[command(flatten)]
        options: OverrideOptions,
    },
    /// List the overrides and blocks
    List {
        /// Print one line of JSON instead of a table
        #[arg(long)]
        json: bool,
        /// The node to call.
        #[command(flatten)]
        target: OperatorTarget,
    },
    /// Remove an override or a block
    Remove {
        /// Its id, as `list` shows it
        #[arg(value_parser = id)]
        id: OverrideId,
        /// The node to call.
        #[command(flatten)]
        target: OperatorTarget,
    },
    /// Print the overrides and blocks as JSON, one on each line
    Export {
        /// The node to call.
        #[command(flatten)]
        target: OperatorTarget,
    },
    /// Set the overrides and blocks in a file, and keep all others
    Import {
        /// The output of `export` or `list --json`; `-` reads standard input
        file: PathBuf,
        /// The node to call.
        #[command(flatten)]
        target: OperatorTarget,
    },
}

/// The arguments that `set` and `block` share.
#[derive(Debug, Args)]
#[non_exhaustive]
pub struct OverrideOptions {
    /// How long it lasts, such as 30m or 7d [default: until it is removed]
    #[arg(long = "for", value_name = "DURATION")]
    pub lifetime: Option<String>,
    /// Why it was set
    #[arg(long, value_name = "TEXT")]
    pub note: Option<String>,
    /// Print the node's JSON instead of a table
    #[arg(long)]
    pub json: bool,
    /// The node to call.
    #[command(flatten)]
    pub target: OperatorTarget,
}

fn value(text: &str) -> Result<TierNumber, &'static str> {
    if text == "unlimited" {
        return Ok(TierNumber::Unlimited);
    }
    let units = text.parse().ok().map(TierNumber::Units);
    units.ok_or("expected a whole number or \"unlimited\"")
}

fn id(text: &str) -> Result<OverrideId, &'static str> {
    OverrideId::parse(text).ok_or("expected 16 hexadecimal digits")
}
