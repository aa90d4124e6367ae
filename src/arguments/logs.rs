//! The options that `backtest`, `replay`, `follow` and `policies suggest` share for reading logs.

use std::path::PathBuf;

use clap::Args;
use ipnet::IpNet;
use tollgate_limit::{Nanos, parse_address};
use tollgate_logs::{LogOptions, backtest::Options};

use crate::http_client::NodeUrl;

/// Arguments of `tollgate replay`.
#[derive(Debug, Args)]
pub struct ReplayArguments {
    /// Logs to read: access logs, JSON lines or CSV, plain or gzipped; `-` is standard input
    #[arg(long, value_name = "FILE", num_args = 1.., required = true)]
    pub log: Vec<PathBuf>,
    /// Nodes to send checks to, round-robin
    #[arg(
        long,
        value_name = "URL[,URL..]",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:7600",
        value_parser = super::node_url
    )]
    pub to: Vec<NodeUrl>,
    /// Policy to check
    #[arg(long, default_value = "default")]
    pub policy: String,
    /// The cluster's policy file or folder: apply its attribute settings and send only the attributes it needs
    #[arg(long, value_name = "PATH")]
    pub policies: Option<PathBuf>,
    /// Log format [default: detected for each file]
    #[arg(long)]
    pub format: Option<Form>,
    /// How log fields map to attributes.
    #[command(flatten)]
    pub mapping: LogMapping,
    /// Fields whose sum is the cost of a request [default: a cost of 1]
    #[arg(long, value_name = "FIELD[+FIELD..]", value_delimiter = '+')]
    pub cost: Vec<String>,
    /// Print the report as one line of JSON
    #[arg(long)]
    pub json: bool,
    /// File containing a token, if the node requires one for checks
    #[arg(id = "token-file", long = "token-file", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Also charge limits with `meter`, which bills the logged customers again
    #[arg(long)]
    pub allow_billed: bool,
}

impl ReplayArguments {
    pub(crate) fn logs(&self) -> LogOptions {
        log_options(&self.log, self.format, &self.mapping, &self.cost)
    }
}

/// Arguments of `tollgate backtest`.
#[derive(Debug, Args)]
pub struct BacktestArguments {
    /// Logs to read: access logs, JSON lines or CSV, plain or gzipped; `-` is standard input
    #[arg(long, value_name = "FILE", num_args = 1.., required = true)]
    pub log: Vec<PathBuf>,
    /// Policy file or folder to evaluate
    #[arg(long, value_name = "PATH")]
    pub policies: PathBuf,
    /// Evaluate only this policy [default: every policy, independently]
    #[arg(long)]
    pub policy: Option<String>,
    /// Log format [default: detected for each file]
    #[arg(long)]
    pub format: Option<Form>,
    /// How log fields map to attributes.
    #[command(flatten)]
    pub mapping: LogMapping,
    /// Fields whose sum is the cost of a request [default: a cost of 1]
    #[arg(long, value_name = "FIELD[+FIELD..]", value_delimiter = '+')]
    pub cost: Vec<String>,
    /// Field that holds the request time [default: time, timestamp, ts or a similar name]
    #[arg(long, value_name = "FIELD")]
    pub time: Option<String>,
    /// Time format: s, ms, us, ns, spreadsheet or a strftime pattern [default: detected]
    #[arg(long, value_name = "FORMAT")]
    pub time_format: Option<TimeFormat>,
    /// Also write the report as an HTML page
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Exit with 1 if a limit refuses more than this share (0 to 1) of its requests, and with 2 if no
    /// limit decides any request
    #[arg(long, value_name = "SHARE", value_parser = share)]
    pub max_refused_share: Option<f64>,
    /// Print the report as one line of JSON
    #[arg(long)]
    pub json: bool,
    /// Exit with 1 unless each row gets the decision in this column: admitted, refused, refused by LIMIT or
    /// invalid [default column: expect]
    #[arg(long, value_name = "COLUMN", num_args = 0..=1, default_missing_value = "expect")]
    pub(crate) expect: Option<String>,
    /// Statuses of a failure, for limits with count = "failures" [default: every request fails]
    #[arg(long, value_name = "STATUS[,STATUS..]", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u16).range(200..600))]
    pub(crate) failure_statuses: Vec<u16>,
}

impl BacktestArguments {
    pub(crate) fn logs(&self) -> LogOptions {
        log_options(&self.log, self.format, &self.mapping, &self.cost)
    }
}

/// Arguments of `tollgate follow`.
#[derive(Debug, Args)]
#[command(mut_arg("as_given", |flag| flag.hide(true)))]
pub(crate) struct FollowArguments {
    /// URL or HOST:PORT of the node
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7600", value_parser = super::node_url)]
    pub(crate) to: NodeUrl,
    /// File containing a token, if the node requires one for checks
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// The policy that the proxy checks
    #[arg(long, value_name = "NAME", default_value = "api")]
    pub(crate) policy: String,
    /// Log format, other than CSV [default: detected]
    #[arg(long)]
    format: Option<Form>,
    #[command(flatten)]
    mapping: LogMapping,
    /// Field that holds the request time [default: time, timestamp, ts or a similar name]
    #[arg(long, value_name = "FIELD")]
    time: Option<String>,
    /// Time format: s, ms, us, ns or a strftime pattern [default: detected]
    #[arg(long, value_name = "FORMAT")]
    time_format: Option<TimeFormat>,
}

impl FollowArguments {
    pub(crate) fn options(&self, start: Nanos) -> LiveOptions {
        LiveOptions {
            policy: self.policy.clone(),
            logs: log_options(&["-".into()], self.format, &self.mapping, &[]),
            time: self.time.clone(),
            time_format: self.time_format.clone(),
            start,
            zone: jiff::tz::TimeZone::system(),
        }
    }
}

/// Arguments of `tollgate policies suggest`.
#[derive(Debug, Args)]
pub(crate) struct SuggestArguments {
    /// Logs to read: access logs, JSON lines or CSV, plain or gzipped; `-` is standard input
    #[arg(long, value_name = "FILE", num_args = 1.., required = true)]
    log: Vec<PathBuf>,
    /// Write the policy to this new file instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    /// Name of the policy; the proxy recipes check `api`, and middleware checks `default`
    #[arg(long, value_name = "NAME", default_value = "api")]
    pub(crate) policy: String,
    /// Log format [default: detected for each file]
    #[arg(long)]
    format: Option<Form>,
    #[command(flatten)]
    mapping: LogMapping,
    /// Field that holds the request time [default: time, timestamp, ts or a similar name]
    #[arg(long, value_name = "FIELD")]
    time: Option<String>,
    /// Time format: s, ms, us, ns, spreadsheet or a strftime pattern [default: detected]
    #[arg(long, value_name = "FORMAT")]
    time_format: Option<TimeFormat>,
}

impl SuggestArguments {
    pub(crate) fn options(&self) -> Options {
        let mut options = Options::default();
        options.logs = log_options(&self.log, self.format, &self.mapping, &[]);
        options.time.clone_from(&self.time);
        options.time_format.clone_from(&self.time_format);
        options
    }
}

// How log fields map to request attributes. A doc comment would replace the commands' descriptions.
#[derive(Debug, Args)]
pub struct LogMapping {
    /// Layout of any other text log, in the syntax of nginx's `log_format`
    #[arg(
        long,
        value_name = "FORMAT",
        conflicts_with = "format",
        allow_hyphen_values = true
    )]
    log_format: Option<String>,
    /// Read an attribute from another field, such as ip=peer.address (repeatable)
    #[arg(long = "field", value_name = "ATTRIBUTE=FIELD", value_parser = rename)]
    renames: Vec<(String, String)>,
    /// Take the client address from this logged header, overriding the policy file
    #[arg(long, value_name = "HEADER")]
    client_ip_header: Option<String>,
    /// Addresses or networks of your proxies; the client is the last forwarded address outside them
    #[arg(long, value_name = "CIDR[,CIDR..]", value_delimiter = ',', value_parser = network)]
    trusted_proxies: Vec<IpNet>,
    /// Use logged values without normalising them, for a log of /v1/check attributes
    #[arg(long, conflicts_with_all = ["client_ip_header", "trusted_proxies"])]
    as_given: bool,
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
    match network {
        None => Err("expected an address or a network such as 10.0.0.0/8"),
        Some(all) if all.prefix_len() == 0 => Err(
            "this lets each visitor choose their own address; list only the networks of your proxies",
        ),
        Some(network) => Ok(network),
    }
}

fn log_options(
    paths: &[PathBuf],
    form: Option<Form>,
    mapping: &LogMapping,
    cost: &[String],
) -> LogOptions {
    let mut options = LogOptions::default();
    options.paths = paths.to_vec();
    options.form = form;
    options.log_format.clone_from(&mapping.log_format);
    options.renames.clone_from(&mapping.renames);
    options.cost = cost.to_vec();
    options
        .client_ip_header
        .clone_from(&mapping.client_ip_header);
    options.trusted_proxies.clone_from(&mapping.trusted_proxies);
    options.as_given = mapping.as_given;
    options
}

fn share(text: &str) -> Result<f64, String> {
    let share = text
        .parse()
        .ok()
        .filter(|share| (0.0..=1.0).contains(share));
    share.ok_or_else(|| "expected a number from 0 to 1".to_owned())
}
use tollgate_logs::access_log::{Form, TimeFormat, live::LiveOptions};
