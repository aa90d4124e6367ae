//! Why a node did not start.

use std::{fmt::Display, io};

use thiserror::Error;
use tollgate_config::ConfigError;

/// A node did not start, and has not joined a cluster.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StartError {
    /// The policies, `node.toml` or a file that it names are unreadable or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node has seeds, but nothing to authenticate with.
    #[error(
        "joining a cluster needs its secret; pass it to `secret` or `secret_file` (`tollgate keygen` creates one)"
    )]
    NoSecret,
    /// A port or socket is in use, or its address is not local.
    #[error("cannot bind {address}: {source}")]
    Bind {
        /// The address or path.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// A seed is invalid, or the settings contradict each other or the saved state. Starting again cannot help.
    #[error("{0}")]
    Invalid(String),
    /// The data directory, an event file or the operating system failed.
    #[error("{0}")]
    System(String),
}

impl StartError {
    pub(crate) fn bind(address: impl Display, source: io::Error) -> Self {
        let address = address.to_string();
        Self::Bind { address, source }
    }

    pub(crate) fn system(cause: impl Display) -> Self {
        Self::System(cause.to_string())
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> Self {
        Self::system(error)
    }
}
