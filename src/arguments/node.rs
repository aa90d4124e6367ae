//! The flags of `tollgate node`.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::Args;
use tollgate_cluster::Zone;
use tollgate_config::{Advertised, NodeOverrides};
use tollgate_limit::NodeId;
use tollgate_node::Seed;

/// Arguments of `tollgate node`.
#[derive(Debug, Args)]
#[command(after_help = super::details::NODE)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct NodeArguments {
    /// Policy file or folder; with no other flag, run a single node on loopback
    #[arg(long, value_name = "PATH")]
    pub(crate) policies: Option<PathBuf>,
    /// File with the cluster secret from `tollgate keygen`
    #[arg(long, value_name = "FILE")]
    pub(crate) secret_file: Option<PathBuf>,
    /// Nodes to join, separated by commas; the list may include this node
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',', value_parser = tollgate_config::seed)]
    pub(crate) join: Option<Vec<Seed>>,
    /// HTTP listen address [default: 127.0.0.1:7600]
    #[arg(long, value_name = "IP:PORT", value_parser = tollgate_config::listen)]
    pub(crate) http: Option<SocketAddr>,
    /// Whether HTTP checks need a token; required if --http is not a loopback address
    #[arg(long, value_name = "BOOL", hide_possible_values = true)]
    pub(crate) require_token: Option<bool>,
    /// QUIC listen address [default: 127.0.0.1:7601, or all interfaces with a secret file]
    #[arg(long, value_name = "IP:PORT", value_parser = tollgate_config::listen)]
    pub(crate) quic: Option<SocketAddr>,
    /// QUIC address that peers connect to [default: detected]
    #[arg(long, value_name = "IP[:PORT]", value_parser = tollgate_config::advertised)]
    pub(crate) advertise: Option<Advertised>,
    /// Directory for this node's state [default: the one that it used before, or tollgate-data]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Unique name of this node [default: generated once]
    #[arg(long, value_name = "ID", value_parser = tollgate_config::node_id)]
    pub(crate) node_id: Option<NodeId>,
    /// Failure domain of this node, such as a host or zone name; standbys are placed outside it
    #[arg(long, value_name = "NAME", value_parser = tollgate_config::zone)]
    pub(crate) zone: Option<Zone>,
    /// How long DNS caches the seeds' addresses; set it only if their names list every node
    #[arg(long, value_name = "DURATION", value_parser = tollgate_config::dns_ttl)]
    pub(crate) dns_ttl: Option<Duration>,
    /// File containing the token that operator calls must present [default: generated, as `token` in the data directory]
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Path of node.toml, which has all settings
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Load all that a start would, print the problems and the upgrade steps that apply, and exit; safe beside a running node
    #[arg(long)]
    pub(crate) check: bool,
    /// As --dev, and shut down when standard input closes; used by `tollgate dev` and the libraries' test fixtures
    #[arg(long, hide = true)]
    pub(crate) until_stdin_ends: bool,
    /// Let local callers do everything without a token, as on a node of `tollgate dev`
    #[arg(long, hide = true)]
    pub(crate) dev: bool,
}

impl NodeArguments {
    /// The settings that the flags override.
    pub(crate) fn overrides(&self) -> NodeOverrides {
        NodeOverrides {
            config: self.config.clone(),
            policies: self.policies.clone(),
            secret_file: self.secret_file.clone(),
            token_file: self.token_file.clone(),
            data_dir: self.data_dir.clone(),
            is_data_dir_temporary: None,
            join: self.join.clone(),
            http: self.http,
            require_token: self.require_token,
            is_dev: self.dev || self.until_stdin_ends,
            is_check: self.check,
            quic: self.quic,
            node_id: self.node_id.clone(),
            quic_advertise: self.advertise,
            zone: self.zone.clone(),
            dns_ttl: self.dns_ttl,
            workers: None,
            log_level: None,
        }
    }
}
