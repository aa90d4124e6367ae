//! The environment variables that the program reads, all of them.
//!
//! A plain value, so that tests hand in their own.

use std::{
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use tollgate_limit::NodeId;

use super::{
    error::ConfigError,
    log_filter::{self, RIGHT_FORM},
};

/// The node's name; goes before `node_id` of `node.toml`.
const NODE_ID: &str = "TOLLGATE_NODE_ID";
/// Where peers reach the node; goes before `quic.advertise` of `node.toml`.
const QUIC_ADVERTISE: &str = "TOLLGATE_QUIC_ADVERTISE";
/// What is logged; goes before `log.level` of `node.toml`.
const LOG: &str = "TOLLGATE_LOG";

/// What the environment says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// `TOLLGATE_NODE_ID`.
    pub node_id: Option<NodeId>,
    /// `TOLLGATE_QUIC_ADVERTISE`.
    pub quic_advertise: Option<Advertised>,
    /// `TOLLGATE_LOG`.
    pub log_level: Option<String>,
}

/// An address that others are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advertised {
    ip: IpAddr,
    /// The one that the node listens on, if it is not told.
    port: Option<u16>,
}

impl Advertised {
    /// The address of a socket that listens at `listen`.
    pub(super) fn of(self, listen: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.ip, self.port.unwrap_or_else(|| listen.port()))
    }
}

/// A text that is no address that others could reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotReachable;

impl FromStr for Advertised {
    type Err = NotReachable;

    fn from_str(text: &str) -> Result<Self, NotReachable> {
        let whole = text.parse::<SocketAddr>().map(|address| Self {
            ip: address.ip(),
            port: Some(address.port()),
        });
        let told = whole.or_else(|_error| text.parse().map(|ip| Self { ip, port: None }));
        let told = told
            .ok()
            .filter(|it| !it.ip.is_unspecified() && it.port != Some(0));
        told.ok_or(NotReachable)
    }
}

impl Environment {
    /// Reads the process's environment. A variable that is set to nothing is not set.
    ///
    /// # Errors
    /// [`ConfigError::Environment`]: the operator's fault.
    pub fn read() -> Result<Self, ConfigError> {
        Ok(Self {
            node_id: variable(NODE_ID)?.map(|name| node_id(&name)).transpose()?,
            quic_advertise: variable(QUIC_ADVERTISE)?
                .map(|address| quic_advertise(&address))
                .transpose()?,
            log_level: variable(LOG)?.map(log_level).transpose()?,
        })
    }
}

fn node_id(name: &str) -> Result<NodeId, ConfigError> {
    NodeId::new(name).ok_or_else(|| ConfigError::Environment {
        name: NODE_ID,
        wrong: format!("{name:?} is not a node id"),
        right: "expected 1 to 64 characters of A-Z, a-z, 0-9, '.', '_' and '-'".to_owned(),
    })
}

fn quic_advertise(text: &str) -> Result<Advertised, ConfigError> {
    text.parse()
        .map_err(|NotReachable| ConfigError::Environment {
            name: QUIC_ADVERTISE,
            wrong: format!("{text:?} is not an address that peers can reach"),
            right:
                "expected an IP address with an optional port, such as \"10.0.0.1\" or \"10.0.0.1:7601\""
                    .to_owned(),
        })
}

fn log_level(text: String) -> Result<String, ConfigError> {
    log_filter::check(&text).map_err(|wrong| ConfigError::Environment {
        name: LOG,
        wrong,
        right: RIGHT_FORM.to_owned(),
    })?;
    Ok(text)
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
