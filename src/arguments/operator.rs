//! The arguments of `tollgate keys`, `tollgate members` and `tollgate switch`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, builder::ArgPredicate};
use jiff::{Timestamp, tz::TimeZone};
use tollgate_limit::{DEFAULT_POLICY, NodeId};
use tollgate_node::TokioClock;

use super::{ConnectionArguments, details, pair, parse_duration};

/// Subcommands of `tollgate keys`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Show a customer's usage and refusals, for all limits or for one, without charging it
    #[command(after_help = details::KEYS_SHOW)]
    Show(KeysShowArguments),
    /// Reset one key's counter and lift its ban or pause
    Reset(KeyArguments),
    /// Erase a customer from the history of refusals, bans and events
    Erase(KeysEraseArguments),
}

#[derive(Debug, Args)]
pub(crate) struct KeysShowArguments {
    #[command(flatten)]
    pub(crate) key: KeyArguments,
    /// List the refusals of this period, such as 2d, or since a date or time in UTC, instead of the last 20 rows
    #[arg(long, value_name = "WHEN", value_parser = age, conflicts_with = "domain")]
    pub(crate) since: Option<Duration>,
    /// Print the node's JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct KeysEraseArguments {
    /// The attribute that names the customer, such as customer=acme
    #[arg(value_name = "NAME=VALUE", value_parser = pair)]
    pub(crate) attribute: (String, String),
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// Subcommands of `tollgate members`.
#[derive(Debug, Subcommand)]
pub(crate) enum MembersCommand {
    /// Stop waiting for a node that is gone for good, so that the others regain a majority
    #[command(after_help = details::FORGET)]
    Forget(ForgetArguments),
}

#[derive(Debug, Args)]
pub(crate) struct ForgetArguments {
    /// The node's id or address, or an unreachable seed's host or address, as a warning of `tollgate status` names it
    #[arg(value_parser = member_name)]
    pub(crate) id: NodeId,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// Identifies one counter, or with only attributes, a customer.
#[derive(Debug, Args)]
pub(crate) struct KeyArguments {
    /// Name of the limit, POLICY/LIMIT, or an inline limit: the JSON object that checks send as "limit"
    #[arg(long, visible_alias = "inline", value_name = "NAME")]
    pub(crate) limit: Option<String>,
    /// Policy to look in [default: "default" with --limit, otherwise all]
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true, default_value_ifs = [
        ("limit", ArgPredicate::IsPresent, Some(DEFAULT_POLICY)),
        ("domain", ArgPredicate::IsPresent, Some(DEFAULT_POLICY)),
    ])]
    pub(crate) policy: String,
    /// Use a counter of this Envoy domain; give the descriptor's entries in order
    #[arg(long, value_name = "NAME", conflicts_with_all = ["limit", "policy"])]
    pub(crate) domain: Option<String>,
    /// The key's attributes, such as ip=203.0.113.7; a credential may be masked as in `tollgate top`. Without
    /// --limit, a bare value is looked up as every attribute that a limit counts by
    #[arg(value_name = "NAME=VALUE", value_parser = pair_or_value, required_unless_present_any = ["limit", "domain"])]
    pub(crate) attributes: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// Parses a duration, or a past date or time into the duration since then.
fn age(text: &str) -> Result<Duration, String> {
    let time = text
        .parse::<Timestamp>()
        .or_else(|_no_offset| TimeZone::UTC.to_timestamp(text.parse()?));
    let Ok(time) = time else {
        return parse_duration(text).map_err(|cause| format!("{cause}; a date is like 2027-01-08"));
    };
    let seconds = TokioClock::system_unix_seconds().cast_signed() - time.as_second();
    let seconds = u64::try_from(seconds).map_err(|_negative| "this time is in the future")?;
    Ok(Duration::from_secs(seconds + 1))
}

/// Parses `name=value`, or a bare value, which gets the empty name.
fn pair_or_value(text: &str) -> Result<(String, String), String> {
    match text.contains('=') || text.is_empty() {
        true => pair(text),
        false => Ok((String::new(), text.to_owned())),
    }
}

/// Arguments of `tollgate switch`.
#[derive(Debug, Args)]
pub(crate) struct SwitchArguments {
    /// The switch to set; omit it to show both
    #[arg(requires = "state")]
    pub(crate) switch: Option<SwitchName>,
    /// Its new state
    pub(crate) state: Option<SwitchState>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// Print one line of JSON instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

/// A cluster-wide switch.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum SwitchName {
    /// The bypass: admit every request without counting it
    Kill,
    /// Count every request, but refuse none
    Shadow,
}

/// The state of a switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum SwitchState {
    /// Turn it on
    On,
    /// Turn it off
    Off,
}

fn member_name(text: &str) -> Result<NodeId, String> {
    let of_address = tollgate_node::id_of_address(text).filter(|_| text.contains(':'));
    of_address.map_or_else(
        || tollgate_config::node_id(text).map_err(|error| error.to_string()),
        Ok,
    )
}
