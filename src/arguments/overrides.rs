//! The arguments of `tollgate overrides`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use tollgate_limit::{TierNumber, parse_network};

use super::{ConnectionArguments, pair};

/// Subcommands of `tollgate overrides`.
#[derive(Debug, Subcommand)]
pub(crate) enum OverridesCommand {
    /// Give one key, or all keys, another limit
    Set(SetArguments),
    /// Refuse every check that has all of these attributes
    Block(BlockArguments),
    /// List the overrides and blocks
    List(ListArguments),
    /// Lift a block, by its attributes or its id
    Unblock(Selection),
    /// Remove an override or a block, by its id or its key
    Remove(RemoveArguments),
    /// Print the overrides and blocks as JSON, one on each line
    Export(ExportArguments),
    /// Set the overrides and blocks in an export, an address list or a CSV file, and keep all others
    Import(ImportArguments),
}

#[derive(Debug, Args)]
pub(crate) struct SetArguments {
    /// Name of the limit, or POLICY/LIMIT
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: String,
    /// The new limit in total: a number or "unlimited"
    #[arg(long, value_parser = value)]
    pub(crate) value: TierNumber,
    /// Policy that contains the limit [default: default]
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// The key's attributes, such as user=alice
    #[arg(value_name = "NAME=VALUE", value_parser = pair)]
    pub(crate) attributes: Vec<(String, String)>,
    /// Change the limit for every key that has no override of its own
    #[arg(long, conflicts_with = "attributes")]
    pub(crate) all_keys: bool,
    #[command(flatten)]
    pub(crate) change: ChangeArguments,
}

#[derive(Debug, Args)]
pub(crate) struct BlockArguments {
    /// Block only in this policy [default: all policies]
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// Attributes such as ip=203.0.113.0/24, or a masked key from `tollgate top`
    #[arg(value_name = "NAME=VALUE", value_parser = pair_or_address, required = true)]
    pub(crate) attributes: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) change: ChangeArguments,
}

#[derive(Debug, Args)]
pub(crate) struct ListArguments {
    /// Print one line of JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArguments {
    /// Name of the limit, or POLICY/LIMIT; without a key, removes its override of all keys
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: Option<String>,
    #[command(flatten)]
    pub(crate) selection: Selection,
}

#[derive(Debug, Args)]
pub(crate) struct ExportArguments {
    /// Has no effect, because the output is always JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// The arguments that `remove` and `unblock` share.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Only in this policy [default: any]
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// An id from `list`, attributes such as user=alice, or an address
    #[arg(value_name = "ID | NAME=VALUE")]
    pub(crate) words: Vec<String>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// The arguments of `import`.
#[derive(Debug, Args)]
pub(crate) struct ImportArguments {
    /// JSON as from `export`, addresses one on each line, or CSV with a header; `-` reads standard input
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) defaults: ImportDefaults,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// What applies to the rows of an import that do not state it.
#[derive(Debug, Default, Args)]
pub(crate) struct ImportDefaults {
    /// Block each row [default for addresses]
    #[arg(long, conflicts_with_all = ["limit", "value"])]
    pub(crate) block: bool,
    /// Name of the limit to change, or POLICY/LIMIT
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: Option<String>,
    /// The new limit of rows that have none: a number or "unlimited"
    #[arg(long, value_parser = value)]
    pub(crate) value: Option<TierNumber>,
    /// Policy of rows that name none
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// How long rows without an expiry last, such as 30m or 7d
    #[arg(long = "for", value_name = "DURATION")]
    pub(crate) lifetime: Option<String>,
    /// Also replace an override or a block that would last longer
    #[arg(long)]
    pub(crate) replace: bool,
    /// Note of rows that have none
    #[arg(long, value_name = "TEXT")]
    pub(crate) note: Option<String>,
    /// CSV columns to leave out
    #[arg(long, value_name = "COLUMN", value_delimiter = ',')]
    pub(crate) ignore: Vec<String>,
}

/// The arguments that `set` and `block` share.
#[derive(Debug, Args)]
pub(crate) struct ChangeArguments {
    /// How long it lasts: 30m, 7d, or "period" for the rest of the key's billing period
    /// [default: until it is removed]
    #[arg(long = "for", value_name = "DURATION")]
    pub(crate) lifetime: Option<String>,
    /// Also replace an override or a block that would last longer
    #[arg(long)]
    pub(crate) replace: bool,
    /// Why it was set
    #[arg(long, value_name = "TEXT")]
    pub(crate) note: Option<String>,
    /// Print the node's JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

fn value(text: &str) -> Result<TierNumber, &'static str> {
    if text == "unlimited" {
        return Ok(TierNumber::Unlimited);
    }
    if text.starts_with('+') {
        return Err("an override replaces the limit; give the new total, without a sign");
    }
    let units = text.parse().ok().map(TierNumber::Units);
    units.ok_or("expected a whole number or \"unlimited\"")
}

/// Reads `name=value`, or a bare address or network as `ip`.
pub(crate) fn pair_or_address(text: &str) -> Result<(String, String), String> {
    match parse_network(text) {
        Some(_) => Ok(("ip".to_owned(), text.to_owned())),
        None => pair(text),
    }
}
