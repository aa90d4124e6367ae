//! The command line.

mod connection;
mod details;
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

use clap::{ArgGroup, Args, CommandFactory, Parser, Subcommand};
use tollgate_api::duration;
use tollgate_config::NodeUrl;

use self::connection::{CHECK_TOKEN, DEFAULT_URL, ONE_NODE, READ_TOKEN, node_url};
pub(crate) use self::{
    connection::{ConnectionArguments, TlsArguments},
    events::{EventsArguments, UsageArguments},
    logs::{BacktestArguments, FollowArguments, ReplayArguments, SuggestArguments},
    node::NodeArguments,
    operator::{
        ForgetArguments, KeyArguments, KeysCommand, KeysEraseArguments, KeysShowArguments,
        MembersCommand, SwitchArguments, SwitchName, SwitchState,
    },
    overrides::{
        BlockArguments, ChangeArguments, ImportArguments, ImportDefaults, ListArguments,
        OverridesCommand, Selection, SetArguments, pair_or_address,
    },
    policies::{
        PoliciesCheckArguments, PoliciesCommand, PoliciesDiffArguments, PoliciesShowArguments,
    },
    tap::TapArguments,
    verdict::VerdictArguments,
};

/// The parsed command line.
#[derive(Debug, Parser)]
#[command(name = "tollgate", version)]
#[command(about = "A distributed rate limiter with no central store")]
pub struct CommandLine {
    #[command(subcommand)]
    pub(crate) action: Action,
}

impl CommandLine {
    pub fn parser() -> clap::Command {
        connection::add_variables(help::group_commands(Self::command()))
    }
}

/// The subcommand to run.
#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Run a local cluster for development
    #[command(after_help = details::DEV)]
    Dev(DevArguments),
    /// Run one node
    Node(NodeArguments),
    /// Print a new cluster secret
    Keygen(KeygenArguments),
    /// Send one check; exit with 0 if admitted, 1 if refused, 2 on error
    Check(CheckArguments),
    /// Send logged requests to a running cluster and report what it refuses
    #[command(after_help = details::REPLAY)]
    Replay(ReplayArguments),
    /// Evaluate a policy file against logs, without a cluster
    Backtest(BacktestArguments),
    /// Show the cluster's members and warnings
    #[command(after_help = details::STATUS)]
    Status(StatusArguments),
    /// Wait until a node is ready and its cluster is stable
    #[command(after_help = details::WAIT)]
    Wait(WaitArguments),
    /// Show live cluster traffic and the busiest keys
    Top(TopArguments),
    /// Show a customer's usage, or reset a counter
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Raise, lower or block one customer on all nodes
    #[command(subcommand)]
    Overrides(OverridesCommand),
    /// Show or set the cluster's bypass and shadow switches
    #[command(after_help = details::SWITCH)]
    Switch(SwitchArguments),
    /// Manage the cluster's membership
    #[command(subcommand)]
    Members(MembersCommand),
    /// Probe a node; exit with 0 if it is ready, 1 otherwise
    Health(HealthArguments),
    /// Load-test a running cluster, or test its counts under a fault
    #[command(after_help = details::BENCH)]
    Bench(BenchArguments),
    /// Create a cluster's CA and issue certificates
    #[command(subcommand)]
    Certs(CertsCommand),
    /// Suggest or validate a policy file, or show a node's policies
    #[command(subcommand)]
    Policies(PoliciesCommand),
    /// Print a shell completion script
    #[command(after_help = details::COMPLETIONS)]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Show the cluster's recent thresholds, bans and changes
    Events(EventsArguments),
    /// Print checks as they arrive, or test that a site's requests are limited
    #[command(after_help = details::TAP)]
    Tap(TapArguments),
    /// Sum each key's metered usage, from the cluster or from event files
    Usage(UsageArguments),
    /// Report the responses in a live access log, for limits with `statuses`
    #[command(after_help = details::FOLLOW)]
    Follow(FollowArguments),
    /// List the banned keys, and how to lift each ban
    #[command(after_help = details::BANS)]
    Bans(EventsArguments),
}

/// Arguments of `tollgate dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArguments {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) nodes: u16,
    /// Policy file or folder to use instead of the sample; edits to it apply
    #[arg(long, value_name = "PATH")]
    pub(crate) policies: Option<PathBuf>,
    /// Folder of envoyproxy/ratelimit YAML files to copy and serve
    #[arg(long, value_name = "DIR")]
    pub(crate) envoy_config: Option<PathBuf>,
    /// Maximum time for a check (default: 50ms)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) check_deadline: Option<Duration>,
    /// Time to wait for a key's owner before failing over (default: 20ms, more on a slow network)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) forward_timeout: Option<Duration>,
    /// Counter memory per node, in MiB (default: 256)
    #[arg(long, value_name = "MIB")]
    pub(crate) max_memory_mb: Option<u64>,
    /// HTTP port of the first node; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 7600)]
    pub(crate) base_port: u16,
    /// Print one line of JSON instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

/// Arguments of `tollgate keygen`.
#[derive(Debug, Args)]
pub(crate) struct KeygenArguments {
    /// Create a replacement for the secret in FILE that keeps the cluster's counters
    #[arg(long, value_name = "FILE")]
    pub(crate) rotate: Option<PathBuf>,
    /// Write the secret to a new file that only you can read
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    /// Succeed without changes if the output file already holds a secret
    #[arg(long, requires = "out", conflicts_with = "rotate")]
    pub(crate) keep: bool,
}

/// Arguments of `tollgate check`.
#[derive(Debug, Args)]
#[command(mut_arg("to", |flag| flag.help(ONE_NODE)))]
#[command(mut_arg("token_file", |flag| flag.help(CHECK_TOKEN)))]
pub(crate) struct CheckArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// The policy to check
    #[arg(long, default_value = "default")]
    pub(crate) policy: String,
    /// Units to charge (default: 1)
    #[arg(long)]
    pub(crate) cost: Option<u64>,
    /// Report the decision without consuming quota
    #[arg(long)]
    pub(crate) peek: bool,
    /// Attributes of the request
    #[arg(value_name = "NAME=VALUE", value_parser = pair)]
    pub(crate) attributes: Vec<(String, String)>,
    /// Print the JSON on one line
    #[arg(long)]
    pub(crate) json: bool,
}

/// Arguments of `tollgate bench`.
#[derive(Debug, Args)]
pub(crate) struct BenchArguments {
    #[command(flatten)]
    pub(crate) verdict: VerdictArguments,
    /// URL or HOST:PORT of the node to test over HTTP; with --verdict, a comma-separated list
    #[arg(long, value_name = "URL", default_value = DEFAULT_URL, value_parser = node_url)]
    #[arg(value_delimiter = ',')]
    pub(crate) to: Vec<NodeUrl>,
    /// Test this QUIC address instead of HTTP
    #[arg(long, value_name = "ADDRESS", requires = "authority")]
    pub(crate) quic: Option<SocketAddr>,
    /// CA certificate (QUIC only)
    #[arg(long, value_name = "FILE")]
    pub(crate) authority: Option<PathBuf>,
    /// Client certificate (QUIC only)
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) certificate: Option<PathBuf>,
    /// Client private key (QUIC only)
    #[arg(long, value_name = "FILE", requires = "certificate")]
    pub(crate) key: Option<PathBuf>,
    /// Cluster name (QUIC only)
    #[arg(long, value_name = "NAME", default_value = "dev")]
    pub(crate) cluster: String,
    /// Policy to check; without --verdict, its limits should be keyed by `ip`
    #[arg(long, default_value = "default")]
    pub(crate) policy: String,
    /// Number of distinct `ip` values to cycle through (default: 10000, or with --verdict a number that reaches a limit)
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) clients: Option<u32>,
    /// Number of connections (default: 32 for HTTP, 1 for QUIC)
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub(crate) connections: Option<u16>,
    /// Concurrent checks per connection (QUIC only)
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub(crate) in_flight: u16,
    /// Checks per second, one at a time on each connection (default: as fast as the node responds, or 200 with --verdict)
    #[arg(long, conflicts_with = "in_flight", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) rate: Option<u32>,
    /// Test duration in seconds, by default 30 with --verdict
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=3600))]
    #[arg(default_value_if("verdict", "true", "30"))]
    pub(crate) seconds: u16,
    /// Print one line of JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
    #[arg(long, value_name = "FILE", conflicts_with = "quic", help = CHECK_TOKEN)]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsArguments,
}

/// Arguments of `tollgate status`.
#[derive(Debug, Args)]
#[command(mut_arg("to", |flag| flag.help(ONE_NODE)))]
#[command(mut_arg("token_file", |flag| flag.help(READ_TOKEN)))]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(crate) struct StatusArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// Print the node's JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
    /// Also show each member's share of the keys, fingerprints, replication lag and round trip
    #[arg(long, conflicts_with = "json")]
    pub(crate) wide: bool,
    /// Exit with 1 if the cluster has a warning; info lines do not count
    #[arg(long)]
    pub(crate) strict: bool,
    /// Exit with 1 unless every member runs exactly the policies of this file or folder
    #[arg(long, value_name = "PATH")]
    pub(crate) expect: Option<PathBuf>,
    /// Retry for this long until the node responds, and --expect and --strict hold
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) wait: Option<Duration>,
}

/// Arguments of `tollgate wait`.
#[derive(Debug, Args)]
#[command(mut_arg("to", |flag| flag.help(ONE_NODE)))]
#[command(mut_arg("token_file", |flag| flag.help(READ_TOKEN)))]
pub(crate) struct WaitArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// Also wait until the cluster has at least this many active nodes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) nodes: Option<u16>,
    /// How long to wait
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
}

/// Arguments of `tollgate top`.
#[derive(Debug, Args)]
#[command(mut_arg("token_file", |flag| flag.help(READ_TOKEN)))]
pub(crate) struct TopArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// Refresh interval, at least 100ms
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = refresh_interval)]
    pub(crate) interval: Duration,
    /// Exit after N refreshes; the first shows no rates
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u32>,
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
// `--token-file` lets `health` share an alias with the other commands.
#[command(mut_arg("to", |flag| flag.help(ONE_NODE)))]
#[command(mut_arg("token_file", |flag| flag.help("Not read, because a probe needs no token")))]
pub(crate) struct HealthArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// Print one line of JSON instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

/// Subcommands of `tollgate certs`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertsCommand {
    /// Create a cluster's CA, hash key and cluster.toml
    Init(CertsInitArguments),
    /// Issue node certificates or a client certificate
    Issue(CertsIssueArguments),
}

/// Arguments of `tollgate certs init`.
#[derive(Debug, Args)]
pub(crate) struct CertsInitArguments {
    /// Cluster name
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: String,
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) out: PathBuf,
    /// Validity period of the CA (default: 3653d)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) valid_for: Option<Duration>,
    /// Succeed without changes if all files already exist
    #[arg(long)]
    pub(crate) keep: bool,
}

/// Arguments of `tollgate certs issue`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("holder").required(true).args(["node", "client"]))]
pub(crate) struct CertsIssueArguments {
    /// Issue a node certificate for each of these ids
    #[arg(long, value_name = "ID[,ID..]", value_delimiter = ',')]
    pub(crate) node: Vec<String>,
    /// Issue a client certificate with this name
    #[arg(long, value_name = "NAME")]
    pub(crate) client: Option<String>,
    /// Let the client reserve, settle, acquire, pause and refund any check, which can lift limits
    #[arg(long, conflicts_with = "node")]
    pub(crate) allow_adjust: bool,
    /// Directory containing the CA created by `certs init`
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) authority: PathBuf,
    /// Issue a client certificate from this cluster secret, and also write authority.pem
    #[arg(long, value_name = "FILE", conflicts_with_all = ["authority", "node"])]
    pub(crate) secret_file: Option<PathBuf>,
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) out: PathBuf,
    /// Validity period of the certificate (default: 366d)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) valid_for: Option<Duration>,
    /// Overwrite existing certificate and key files
    #[arg(long)]
    pub(crate) replace: bool,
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
