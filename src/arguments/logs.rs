//! The options that `backtest`, `replay`, `follow` and `policies suggest` share for reading logs.

use std::path::PathBuf;

use clap::Args;
use ipnet::IpNet;
use tollgate_limit::{DEFAULT_POLICY, Nanos, parse_address};
use tollgate_logs::{
    LogOptions,
    access_log::{Form, TimeFormat, live::LiveOptions},
    backtest::Options,
};

use super::{CHECK_TOKEN, ConnectionArguments, DEFAULT_URL, ONE_NODE, TlsArguments, node_url};
use crate::http_client::NodeUrl;

/// The heading of the shared options in the help.
const LOG_FORMAT: &str = "Log format";

/// Arguments of `tollgate replay`.
#[derive(Debug, Args)]
pub(crate) struct ReplayArguments {
    /// Logs to read: access logs, JSON lines or CSV, plain or gzipped; `-` is standard input
    #[arg(long, value_name = "FILE", num_args = 1.., required = true)]
    log: Vec<PathBuf>,
    /// Nodes to send checks to, round-robin
    #[arg(long, value_name = "URL[,URL..]", value_delimiter = ',')]
    #[arg(default_value = DEFAULT_URL, value_parser = node_url)]
    pub(crate) to: Vec<NodeUrl>,
    /// Policy to check
    #[arg(long, default_value = "default")]
    pub(crate) policy: String,
    /// The cluster's policy file or folder: apply its attribute settings and send only the attributes it needs
    #[arg(long, value_name = "PATH")]
    pub(crate) policies: Option<PathBuf>,
    #[command(flatten)]
    mapping: LogMapping,
    /// Fields whose sum is the cost of a request [default: a cost of 1]
    #[arg(long, value_name = "FIELD[+FIELD..]", value_delimiter = '+')]
    cost: Vec<String>,
    /// Print the report as one line of JSON
    #[arg(long)]
    pub(crate) json: bool,
    #[arg(long, value_name = "FILE", help = CHECK_TOKEN)]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsArguments,
    /// Also charge limits with `meter`, which bills the logged customers again
    #[arg(long)]
    pub(crate) allow_billed: bool,
}

impl ReplayArguments {
    pub(crate) fn logs(&self) -> LogOptions {
        self.mapping.options(&self.log, &self.cost)
    }
}

/// Arguments of `tollgate backtest`.
#[derive(Debug, Args)]
pub(crate) struct BacktestArguments {
    /// Logs to read: access logs, JSON lines or CSV, plain or gzipped; `-` is standard input
    #[arg(long, value_name = "FILE", num_args = 1.., required = true)]
    log: Vec<PathBuf>,
    /// Policy file or folder to evaluate
    #[arg(long, value_name = "PATH")]
    pub(crate) policies: PathBuf,
    /// Evaluate only this policy [default: every policy, independently]
    #[arg(long)]
    pub(crate) policy: Option<String>,
    #[command(flatten)]
    mapping: LogMapping,
    /// Fields whose sum is the cost of a request [default: a cost of 1]
    #[arg(long, value_name = "FIELD[+FIELD..]", value_delimiter = '+')]
    cost: Vec<String>,
    #[command(flatten)]
    time: LogTime,
    /// Also write the report as an HTML page
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Exit with 1 if a limit refuses more than this share (0 to 1) of its requests, and with 2 if no
    /// limit decides any request
    #[arg(long, value_name = "SHARE", value_parser = share)]
    pub(crate) max_refused_share: Option<f64>,
    /// Print the report as one line of JSON
    #[arg(long)]
    pub(crate) json: bool,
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
    pub(crate) fn options(&self) -> Options {
        Options {
            max_refused_share: self.max_refused_share,
            expect: self.expect.clone(),
            failure_statuses: self.failure_statuses.clone(),
            ..self
                .time
                .options(self.mapping.options(&self.log, &self.cost))
        }
    }
}

/// Arguments of `tollgate follow`.
#[derive(Debug, Args)]
#[command(mut_arg("as_given", |flag| flag.hide(true)))]
#[command(mut_arg("to", |flag| flag.help(ONE_NODE)))]
#[command(mut_arg("token_file", |flag| flag.help(CHECK_TOKEN)))]
#[command(mut_arg("format", |flag| flag.help("Log format, other than CSV [default: detected]")))]
#[command(mut_arg("time_format", |flag| {
    flag.help("Time format: s, ms, us, ns or a strftime pattern [default: detected]")
}))]
pub(crate) struct FollowArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// The policy that the proxy checks [default: `default`, or `api` if that has `statuses`]
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    #[command(flatten)]
    mapping: LogMapping,
    #[command(flatten)]
    time: LogTime,
}

impl FollowArguments {
    pub(crate) fn options(&self, start: Nanos) -> LiveOptions {
        LiveOptions {
            logs: self.mapping.options(&["-".into()], &[]),
            time: self.time.time.clone(),
            time_format: self.time.time_format.clone(),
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
    /// Name of the policy
    #[arg(long, value_name = "NAME", default_value = DEFAULT_POLICY)]
    pub(crate) policy: String,
    #[command(flatten)]
    mapping: LogMapping,
    #[command(flatten)]
    time: LogTime,
}

impl SuggestArguments {
    pub(crate) fn options(&self) -> Options {
        self.time.options(self.mapping.options(&self.log, &[]))
    }
}

/// How to read a log, and how its fields map to request attributes.
#[derive(Debug, Args)]
struct LogMapping {
    /// Log format [default: detected for each file]
    #[arg(help_heading = LOG_FORMAT)]
    #[arg(long)]
    format: Option<Form>,
    /// Layout of any other text log, in the syntax of nginx's `log_format`
    #[arg(help_heading = LOG_FORMAT)]
    #[arg(
        long,
        value_name = "FORMAT",
        conflicts_with = "format",
        allow_hyphen_values = true
    )]
    log_format: Option<String>,
    /// Read an attribute from another field, such as ip=peer.address (repeatable)
    #[arg(help_heading = LOG_FORMAT)]
    #[arg(long = "field", value_name = "ATTRIBUTE=FIELD", value_parser = rename)]
    renames: Vec<(String, String)>,
    /// Take the client address from this logged header, overriding the policy file
    #[arg(help_heading = LOG_FORMAT)]
    #[arg(long, value_name = "HEADER")]
    client_ip_header: Option<String>,
    /// Addresses or networks of your proxies; the client is the last forwarded address outside them
    #[arg(help_heading = LOG_FORMAT)]
    #[arg(long, value_name = "CIDR[,CIDR..]", value_delimiter = ',', value_parser = network)]
    trusted_proxies: Vec<IpNet>,
    /// Use logged values without normalising them, for a log of /v1/check attributes
    #[arg(help_heading = LOG_FORMAT)]
    #[arg(long, conflicts_with_all = ["client_ip_header", "trusted_proxies"])]
    as_given: bool,
}

impl LogMapping {
    fn options(&self, paths: &[PathBuf], cost: &[String]) -> LogOptions {
        LogOptions {
            paths: paths.to_vec(),
            form: self.format,
            log_format: self.log_format.clone(),
            renames: self.renames.clone(),
            cost: cost.to_vec(),
            client_ip_header: self.client_ip_header.clone(),
            trusted_proxies: self.trusted_proxies.clone(),
            as_given: self.as_given,
        }
    }
}

/// How to read the time of a logged request.
#[derive(Debug, Args)]
struct LogTime {
    /// Field that holds the request time [default: time, timestamp, ts or a similar name]
    #[arg(help_heading = LOG_FORMAT)]
    #[arg(long, value_name = "FIELD")]
    time: Option<String>,
    /// Time format: s, ms, us, ns, spreadsheet or a strftime pattern [default: detected]
    #[arg(help_heading = LOG_FORMAT)]
    #[arg(long, value_name = "FORMAT")]
    time_format: Option<TimeFormat>,
}

impl LogTime {
    fn options(&self, logs: LogOptions) -> Options {
        Options {
            logs,
            time: self.time.clone(),
            time_format: self.time_format.clone(),
            ..Options::default()
        }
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
    match network {
        None => Err("expected an address or a network such as 10.0.0.0/8"),
        Some(all) if all.prefix_len() == 0 => Err(
            "this lets each visitor choose their own address; list only the networks of your proxies",
        ),
        Some(network) => Ok(network),
    }
}

fn share(text: &str) -> Result<f64, String> {
    let share = text
        .parse()
        .ok()
        .filter(|share| (0.0..=1.0).contains(share));
    share.ok_or_else(|| "expected a number from 0 to 1".to_owned())
}
