//! The command line.

mod connection;
mod events;
mod help;
mod logs;
mod node;
mod operator;
mod overrides;
mod policies;
mod tap;
mod verdict;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::{ArgGroup, ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use tollgate_api::duration;

pub(crate) use self::{
    events::{EventsArguments, UsageArguments},
    logs::{FollowArguments, SuggestArguments},
    overrides::pair_or_address,
    policies::{PoliciesAction, PoliciesDiffArguments},
    tap::TapArguments,
    verdict::VerdictOptions,
};
pub use self::{
    logs::{BacktestArguments, LogMapping, ReplayArguments},
    node::NodeArguments,
    operator::{
        KeyArguments, KeysCommand, MembersCommand, OperatorTarget, SwitchArguments, SwitchName,
        SwitchState,
    },
    overrides::{
        ImportArguments, ImportDefaults, OverrideOptions, OverridesCommand, RemoveArguments,
    },
    policies::{PoliciesCheckArguments, PoliciesShowArguments},
};
use tollgate_config::{ClientTls, NodeUrl, UrlError};

/// The parsed command line.
#[derive(Debug, Parser)]
#[command(name = "tollgate", version)]
#[command(about = "A distributed rate limiter with no central store")]
pub struct CommandLine {
    #[command(subcommand)]
    pub(crate) action: Action,
    /// From the TLS flags, which every subcommand with `--to` has.
    #[arg(skip)]
    pub(crate) tls: ClientTls,
}

impl CommandLine {
    pub fn parser() -> clap::Command {
        let parser = help::group_commands(Self::command());
        let json = clap::arg!(--json "Has no effect, because the output is always JSON");
        let parser = parser.mut_subcommand("overrides", |overrides| {
            overrides.mut_subcommand("export", |export| export.arg(json))
        });
        connection::add_flags(parser)
    }

    /// Also reads the files that the TLS flags name.
    ///
    /// # Errors
    /// An argument or one of those files is invalid.
    pub fn from_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let action = Action::from_arg_matches(matches)?;
        connection::load(matches).map(|tls| Self { action, tls })
    }
}

/// The subcommand to run.
#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Run a local cluster for development
    Dev(DevArguments),
    /// Run one node
    Node(NodeArguments),
    /// Print a new cluster secret
    Keygen(KeygenArguments),
    /// Send one check; exit with 0 if admitted, 1 if refused, 2 on error
    Check(CheckArguments),
    /// Send logged requests to a running cluster and report what it refuses
    Replay(ReplayArguments),
    /// Evaluate a policy file against logs, without a cluster
    Backtest(BacktestArguments),
    /// Show the cluster's members and warnings
    Status(StatusArguments),
    /// Show live cluster traffic and the busiest keys
    Top(TopArguments),
    /// Show a customer's usage, or reset a counter
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Raise, lower or block one customer on all nodes
    #[command(subcommand)]
    Overrides(OverridesCommand),
    /// Show or set the cluster's kill and shadow switches
    Switch(SwitchArguments),
    /// Manage the cluster's membership
    #[command(subcommand)]
    Members(MembersCommand),
    /// Probe a node; exit with 0 if it is ready, 1 otherwise
    #[command(arg = connection::unread_token_flag())]
    Health(HealthArguments),
    /// Load-test a running cluster, or test its counts under a fault
    Bench(BenchArguments),
    /// Create a cluster's CA and issue certificates
    #[command(subcommand)]
    Certs(CertsCommand),
    /// Suggest or validate a policy file, or show a node's policies
    #[command(subcommand)]
    Policies(PoliciesAction),
    /// Print a shell completion script
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Show the cluster's recent thresholds, bans and changes
    Events(EventsArguments),
    /// Print checks as they arrive, or test that a site's requests are limited
    Tap(TapArguments),
    /// Sum each key's usage from the nodes' event files
    Usage(UsageArguments),
    /// Report the responses in a live access log, for limits with `statuses`
    #[command(after_help = "Example: tail -F access.log | tollgate follow --policy api")]
    Follow(FollowArguments),
    /// List the banned keys, and how to lift each ban
    Bans(EventsArguments),
}

/// Arguments of `tollgate dev`.
#[derive(Debug, Args)]
pub struct DevArguments {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub nodes: u16,
    /// Policy file or folder to use instead of the sample; edits to it apply
    #[arg(long, value_name = "PATH")]
    pub policies: Option<PathBuf>,
    /// Folder of envoyproxy/ratelimit YAML files to copy and serve
    #[arg(long, value_name = "DIR")]
    pub envoy_config: Option<PathBuf>,
    /// Maximum time for a check (default: 50ms)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub check_deadline: Option<Duration>,
    /// Time to wait for a key's owner before failing over (default: 20ms, more on a slow network)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub forward_timeout: Option<Duration>,
    /// Counter memory per node, in MiB (default: 256)
    #[arg(long, value_name = "MIB")]
    pub max_memory_mb: Option<u64>,
    /// HTTP port of the first node; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 7600)]
    pub base_port: u16,
    /// Print one line of JSON instead of text
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tollgate keygen`.
#[derive(Debug, Args)]
pub struct KeygenArguments {
    /// Create a replacement for the secret in FILE that keeps the cluster's counters
    #[arg(long, value_name = "FILE")]
    pub rotate: Option<PathBuf>,
    /// Write the secret to a new file that only you can read
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Succeed without changes if the output file already holds a secret
    #[arg(long, requires = "out", conflicts_with = "rotate")]
    pub keep: bool,
}

/// Arguments of `tollgate check`.
#[derive(Debug, Args)]
pub struct CheckArguments {
    /// URL or HOST:PORT of the node
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7600", value_parser = node_url)]
    pub to: NodeUrl,
    /// The policy to check
    #[arg(long, default_value = "default")]
    pub policy: String,
    /// Units to charge (default: 1)
    #[arg(long)]
    pub cost: Option<u64>,
    /// Report the decision without consuming quota
    #[arg(long)]
    pub peek: bool,
    /// Attributes of the request
    #[arg(value_name = "NAME=VALUE", value_parser = pair)]
    pub attributes: Vec<(String, String)>,
    /// File containing a token, if the node requires one for checks
    #[arg(id = "token-file", long = "token-file", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Print the JSON on one line
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tollgate bench`.
#[derive(Debug, Args)]
pub struct BenchArguments {
    #[command(flatten)]
    pub(crate) verdict: VerdictOptions,
    /// URL or HOST:PORT of the node to test over HTTP; with --verdict, a comma-separated list
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7600", value_parser = node_url)]
    #[arg(value_delimiter = ',')]
    pub to: Vec<NodeUrl>,
    /// Test this QUIC address instead of HTTP
    #[arg(long, value_name = "ADDRESS", requires = "authority")]
    pub quic: Option<SocketAddr>,
    /// CA certificate (QUIC only)
    #[arg(long, value_name = "FILE")]
    pub authority: Option<PathBuf>,
    /// Client certificate (QUIC only)
    #[arg(long, value_name = "FILE", requires = "key")]
    pub certificate: Option<PathBuf>,
    /// Client private key (QUIC only)
    #[arg(long, value_name = "FILE", requires = "certificate")]
    pub key: Option<PathBuf>,
    /// Cluster name (QUIC only)
    #[arg(long, value_name = "NAME", default_value = "dev")]
    pub cluster: String,
    /// Policy to check; without --verdict, its limits should be keyed by `ip`
    #[arg(long, default_value = "default")]
    pub policy: String,
    /// Number of distinct `ip` values to cycle through (default: 10000, or with --verdict a number that reaches a limit)
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub clients: Option<u32>,
    /// Number of connections (default: 32 for HTTP, 1 for QUIC)
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub connections: Option<u16>,
    /// Concurrent checks per connection (QUIC only)
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub in_flight: u16,
    /// Checks per second (HTTP only; default: as fast as the node responds, or 200 with --verdict)
    #[arg(long, conflicts_with = "quic", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: Option<u32>,
    /// Test duration in seconds, by default 30 with --verdict
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=3600))]
    #[arg(default_value_if("verdict", "true", "30"))]
    pub seconds: u16,
    /// Print one line of JSON instead of a table
    #[arg(long)]
    pub json: bool,
    /// File containing a token, if the node requires one for checks
    #[arg(
        id = "token-file",
        long = "token-file",
        value_name = "FILE",
        conflicts_with = "quic"
    )]
    pub token_file: Option<PathBuf>,
}

/// Arguments of `tollgate status`.
#[derive(Debug, Args)]
pub struct StatusArguments {
    /// URL or HOST:PORT of the node
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7600", value_parser = node_url)]
    pub to: NodeUrl,
    /// File containing a token with the role read or operator
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Print the node's JSON instead of a table
    #[arg(long)]
    pub json: bool,
    /// Exit with 1 if the cluster has a warning, other than advice about what no caller has done yet
    #[arg(long)]
    pub(crate) strict: bool,
    /// Exit with 1 unless every member runs exactly the policies of this file or folder
    #[arg(long, value_name = "PATH")]
    pub(crate) expect: Option<PathBuf>,
    /// Retry for this long until the node responds, and --expect and --strict hold
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) wait: Option<Duration>,
}

/// Arguments of `tollgate top`.
#[derive(Debug, Args)]
pub struct TopArguments {
    /// URL or HOST:PORT of any node
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7600", value_parser = node_url)]
    pub to: NodeUrl,
    /// File containing a token with the role read or operator
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Refresh interval, at least 100ms
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = refresh_interval)]
    pub interval: Duration,
    /// Exit after N refreshes; the first shows no rates
    #[arg(long, value_name = "N")]
    pub count: Option<u32>,
    /// Period of the totals and the most refused keys
    #[arg(long, default_value = "5m")]
    pub(crate) period: TopPeriod,
    /// Print one line of JSON at each refresh
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum TopPeriod {
    #[default]
    #[value(name = "5m")]
    FiveMinutes,
    #[value(name = "15m")]
    FifteenMinutes,
    #[value(name = "1h", alias = "60m")]
    Hour,
}

/// Arguments of `tollgate health`.
#[derive(Debug, Args)]
pub struct HealthArguments {
    /// URL or HOST:PORT of the node
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7600", value_parser = node_url)]
    pub to: NodeUrl,
    /// Print one line of JSON instead of text
    #[arg(long)]
    pub json: bool,
}

/// Subcommands of `tollgate certs`.
#[derive(Debug, Subcommand)]
pub enum CertsCommand {
    /// Create a cluster's certificate authority (CA), hash key and cluster.toml
    Init(CertsInitArguments),
    /// Issue node certificates or a client certificate
    Issue(CertsIssueArguments),
}

/// Arguments of `tollgate certs init`.
#[derive(Debug, Args)]
pub struct CertsInitArguments {
    /// Cluster name
    #[arg(long, value_name = "NAME")]
    pub cluster: String,
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub out: PathBuf,
    /// Validity period of the CA (default: 3653d)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub valid_for: Option<Duration>,
    /// Succeed without changes if all files already exist
    #[arg(long)]
    pub keep: bool,
}

/// Arguments of `tollgate certs issue`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("holder").required(true).args(["node", "client"]))]
pub struct CertsIssueArguments {
    /// Issue a node certificate for each of these ids
    #[arg(long, value_name = "ID[,ID..]", value_delimiter = ',')]
    pub node: Vec<String>,
    /// Issue a client certificate with this name
    #[arg(long, value_name = "NAME")]
    pub client: Option<String>,
    /// Let the client reserve, settle, refund, acquire, release and report, which can lift limits
    #[arg(long, conflicts_with = "node")]
    pub allow_adjust: bool,
    /// Directory containing the CA created by `certs init`
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub authority: PathBuf,
    /// Issue a client certificate from this cluster secret, and also write authority.pem
    #[arg(long, value_name = "FILE", conflicts_with_all = ["authority", "node"])]
    pub secret_file: Option<PathBuf>,
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub out: PathBuf,
    /// Validity period of the certificate (default: 366d)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub valid_for: Option<Duration>,
    /// Overwrite existing certificate and key files
    #[arg(long)]
    pub replace: bool,
}

/// Parses a URL, or `HOST:PORT` as plain HTTP.
fn node_url(text: &str) -> Result<NodeUrl, UrlError> {
    let port = text.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    if matches!(port, Some(Ok(_))) && !text.contains('/') {
        return format!("http://{text}").parse();
    }
    text.parse()
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let nanos = duration::parse(text).map_err(|error| error.to_string())?;
    Ok(nanos.into())
}

fn refresh_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    if interval < Duration::from_millis(100) {
        return Err("must be at least 100ms".to_owned());
    }
    Ok(interval)
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected name=value")?;
    if name.is_empty() {
        return Err("expected name=value".to_owned());
    }
    Ok((name.to_owned(), value.to_owned()))
}
