//! The flags and `TOLLGATE_*` variables that override `node.toml`.

use std::{ffi::OsString, net::SocketAddr, path::PathBuf, time::Duration};

use tollgate_cluster::Zone;
use tollgate_limit::NodeId;
use tollgate_node::Seed;

use super::{
    error::ConfigError,
    values::{self, Advertised, LOG_FILTER_FORM, ValueError},
};

/// Overrides of `node.toml`. Relative paths start at the working directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeOverrides {
    /// `TOLLGATE_CONFIG`.
    pub config: Option<PathBuf>,
    /// `TOLLGATE_POLICIES`.
    pub policies: Option<PathBuf>,
    /// `TOLLGATE_SECRET_FILE`.
    pub secret_file: Option<PathBuf>,
    /// `TOLLGATE_TOKEN_FILE`.
    pub token_file: Option<PathBuf>,
    /// `TOLLGATE_DATA_DIR`.
    pub data_dir: Option<PathBuf>,
    /// `TOLLGATE_TEMPORARY_DATA_DIR`.
    pub is_data_dir_temporary: Option<bool>,
    /// `TOLLGATE_JOIN`.
    pub join: Option<Vec<Seed>>,
    /// `TOLLGATE_HTTP`.
    pub http: Option<SocketAddr>,
    /// `TOLLGATE_REQUIRE_TOKEN`.
    pub require_token: Option<bool>,
    /// Whether `tollgate dev` runs the node.
    pub is_dev: bool,
    /// Whether the settings are only checked, so that a running node may be the one that they are for.
    pub is_check: bool,
    /// `TOLLGATE_QUIC`.
    pub quic: Option<SocketAddr>,
    /// `TOLLGATE_NODE_ID`.
    pub node_id: Option<NodeId>,
    /// `TOLLGATE_QUIC_ADVERTISE`.
    pub quic_advertise: Option<Advertised>,
    /// `TOLLGATE_ZONE`.
    pub zone: Option<Zone>,
    /// `TOLLGATE_DNS_TTL`.
    pub dns_ttl: Option<Duration>,
    /// `TOLLGATE_WORKERS`.
    pub workers: Option<u8>,
    /// `TOLLGATE_LOG`.
    pub log_level: Option<String>,
}

impl NodeOverrides {
    /// Fills the unset fields from the process's environment. An empty variable counts as unset.
    ///
    /// # Errors
    /// [`ConfigError::Environment`] if a variable that is needed is invalid.
    pub fn or_variables(self) -> Result<Self, ConfigError> {
        let path = |text: &str| Ok(PathBuf::from(text));
        let seeds = |text: &str| text.split(',').map(values::seed).collect();
        Ok(Self {
            config: or(self.config, "TOLLGATE_CONFIG", path)?,
            policies: or(self.policies, "TOLLGATE_POLICIES", path)?,
            secret_file: or(self.secret_file, "TOLLGATE_SECRET_FILE", path)?,
            token_file: or(self.token_file, "TOLLGATE_TOKEN_FILE", path)?,
            data_dir: or(self.data_dir, "TOLLGATE_DATA_DIR", path)?,
            is_data_dir_temporary: or(
                self.is_data_dir_temporary,
                "TOLLGATE_TEMPORARY_DATA_DIR",
                boolean,
            )?,
            join: or(self.join, "TOLLGATE_JOIN", seeds)?,
            http: or(self.http, "TOLLGATE_HTTP", values::listen)?,
            require_token: or(self.require_token, "TOLLGATE_REQUIRE_TOKEN", boolean)?,
            is_dev: self.is_dev,
            is_check: self.is_check,
            quic: or(self.quic, "TOLLGATE_QUIC", values::listen)?,
            node_id: or(self.node_id, "TOLLGATE_NODE_ID", values::node_id)?,
            quic_advertise: or(
                self.quic_advertise,
                "TOLLGATE_QUIC_ADVERTISE",
                values::advertised,
            )?,
            zone: or(self.zone, "TOLLGATE_ZONE", values::zone)?,
            dns_ttl: or(self.dns_ttl, "TOLLGATE_DNS_TTL", values::dns_ttl)?,
            workers: or(self.workers, WORKERS, values::workers)?,
            log_level: or(self.log_level, LOG, log_level)?,
        })
    }

    /// The set variables that the nodes of `tollgate dev` must not inherit.
    pub fn node_variables() -> impl Iterator<Item = OsString> {
        let names = std::env::vars_os().map(|(name, _)| name);
        names.filter(|name| {
            name.as_encoded_bytes().starts_with(b"TOLLGATE_") && name != LOG && name != WORKERS
        })
    }
}

const LOG: &str = "TOLLGATE_LOG";
const WORKERS: &str = "TOLLGATE_WORKERS";

/// The flag's value, or else the variable's.
fn or<T>(
    flag: Option<T>,
    name: &'static str,
    parse: fn(&str) -> Result<T, ValueError>,
) -> Result<Option<T>, ConfigError> {
    if flag.is_some() {
        return Ok(flag);
    }
    let parsed = variable(name)?.as_deref().map(parse).transpose();
    parsed.map_err(|ValueError { wrong, right }| ConfigError::Environment {
        name,
        wrong,
        right: right.to_owned(),
    })
}

fn boolean(text: &str) -> Result<bool, ValueError> {
    text.trim().parse().map_err(|_error| ValueError {
        wrong: format!("{text:?} is not a boolean"),
        right: "expected true or false",
    })
}

fn log_level(text: &str) -> Result<String, ValueError> {
    values::check_log_filter(text).map_err(|wrong| ValueError {
        wrong,
        right: LOG_FILTER_FORM,
    })?;
    Ok(text.to_owned())
}

fn variable(name: &'static str) -> Result<Option<String>, ConfigError> {
    let Some(value) = std::env::var_os(name).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    value
        .into_string()
        .map(Some)
        .map_err(|_value| ConfigError::Environment {
            name,
            wrong: "is not UTF-8".to_owned(),
            right: "use UTF-8 encoding".to_owned(),
        })
}
