//! The options that `backtest` and `replay` share for reading logs.

use std::path::PathBuf;

use clap::{ArgMatches, Args, Command, Error, FromArgMatches};
use ipnet::IpNet;
use tollgate_limit::parse_address;

/// How log fields map to request attributes.
#[derive(Debug, Default, Args)]
pub struct LogMapping {
    /// Read an attribute from another field, such as ip=peer.address (repeatable)
    #[arg(long = "field", value_name = "ATTRIBUTE=FIELD", value_parser = rename)]
    pub renames: Vec<(String, String)>,
    /// Take the client address from this logged header, overriding the policy file
    #[arg(long, value_name = "HEADER")]
    pub client_ip_header: Option<String>,
    /// Addresses or networks of your proxies; the client is the last forwarded address outside them
    #[arg(long, value_name = "CIDR[,CIDR..]", value_delimiter = ',', value_parser = network)]
    pub trusted_proxies: Vec<IpNet>,
    /// Use logged values without normalising them, for a log of /v1/check attributes
    #[arg(long, conflicts_with_all = ["client_ip_header", "trusted_proxies"])]
    pub as_given: bool,
}

/// The values of `--log` after the first. Must be declared before the `log` field, which consumes them.
#[derive(Debug, Default)]
pub struct MoreLogs(pub Vec<PathBuf>);

impl FromArgMatches for MoreLogs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let paths = matches.get_many::<PathBuf>("log").into_iter().flatten();
        Ok(Self(paths.skip(1).cloned().collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for MoreLogs {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

fn rename(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=')
        .filter(|(attribute, field)| !attribute.is_empty() && !field.is_empty())
        .map(|(attribute, field)| (attribute.to_owned(), field.to_owned()))
        .ok_or("expected ATTRIBUTE=FIELD, such as ip=peer.address")
}

fn network(text: &str) -> Result<IpNet, &'static str> {
    let text = text.trim();
    let network = text
        .parse()
        .ok()
        .or_else(|| parse_address(text).map(IpNet::from));
    network.ok_or("expected an address or a network such as 10.0.0.0/8")
}
