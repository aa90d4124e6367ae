//! Chooses how a node authenticates: with certificate files, a shared secret, or a secret of its own.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tollgate_limit::NodeId;
use tollgate_node::credentials::{Credentials, Holder};

use super::raw::RawNode;
use crate::{
    ClusterFile, ConfigError, CredentialFiles, CredentialTexts, DEFAULTS, DataDir, NodeOverrides,
    SecretFile, check_no_pipe, source::Source,
};

const DEFAULT_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const MIN_LIFETIME: Duration = Duration::from_secs(10);

/// The source of a node's certificate.
#[derive(Clone, Debug)]
pub enum Identity {
    /// Files from an external CA.
    Certificates(CredentialTexts),
    /// The node issues and renews its own certificate.
    Secret {
        /// The secrets, as read at startup.
        file: SecretFile,
        /// Where they come from.
        origin: SecretOrigin,
        /// The validity period of each certificate.
        lifetime: Duration,
    },
}

/// Where a node's secret comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretOrigin {
    /// The operator named the file, so the node is part of a cluster.
    Configured,
    /// A single node found it in its data directory.
    Stored,
    /// A single node generated it, and has yet to store it.
    Generated,
}

impl Identity {
    pub(super) fn load(
        source: &Source,
        raw: &RawNode,
        overrides: &NodeOverrides,
        node_id: Option<&NodeId>,
        data_dir: Option<&Path>,
        secret: Option<&str>,
    ) -> Result<Self, ConfigError> {
        let in_file = || raw.secret_file.as_ref().map(|path| source.resolve(path));
        let secret_path = overrides.secret_file.clone().or_else(in_file);
        let quic = raw.quic.get_ref();
        let external = [
            ("quic.authority", &quic.authority),
            ("quic.certificate", &quic.certificate),
            ("quic.key", &quic.key),
            ("cluster", &raw.cluster),
        ];
        if let Some((field, Some(value))) = external.iter().find(|(_, value)| value.is_some()) {
            if secret_path.is_some() || secret.is_some() || quic.certificate_lifetime.is_some() {
                let wrong = "cannot be combined with a secret file or quic.certificate_lifetime";
                let right = "use either a cluster secret or certificate files";
                return Err(source.mistake(&value.span(), field, wrong, right));
            }
            return certificate_files(source, raw, node_id)?
                .read()
                .map(Self::Certificates);
        }
        let (file, origin) = match (secret, secret_path, data_dir.map(DataDir::secret_path)) {
            (Some(text), ..) => (SecretFile::from_text(text)?, SecretOrigin::Configured),
            (_, Some(path), _) => (read_secret(&path)?, SecretOrigin::Configured),
            _ if overrides.join.is_some() || !raw.seeds.is_empty() => {
                return Err(ConfigError::NoSecret);
            }
            (.., Some(stored)) if stored.symlink_metadata().is_ok() => {
                (read_secret(&stored)?, SecretOrigin::Stored)
            }
            (.., stored) => (SecretFile::generate(stored)?, SecretOrigin::Generated),
        };
        let lifetime = lifetime(source, raw)?;
        Ok(Self::Secret {
            file,
            origin,
            lifetime,
        })
    }

    pub(super) fn cluster(
        &self,
        source: &Source,
        raw: &RawNode,
    ) -> Result<ClusterFile, ConfigError> {
        match self {
            Self::Secret { file, .. } => Ok(file.cluster()),
            Self::Certificates(_) => {
                let path = raw.cluster.as_ref().map(|path| path.get_ref().as_str());
                ClusterFile::load(&source.resolve(path.unwrap_or(DEFAULTS.cluster_file)))
            }
        }
    }

    pub(super) fn is_shared_secret(&self) -> bool {
        matches!(self, Self::Secret { origin, .. } if *origin == SecretOrigin::Configured)
    }

    /// The node's first credentials.
    pub fn credentials(&self, holder: &Holder<'_>) -> Result<Credentials, ConfigError> {
        match self {
            Self::Certificates(texts) => texts.check(holder),
            Self::Secret { file, lifetime, .. } => file.credentials(holder, *lifetime),
        }
    }
}

fn read_secret(path: &Path) -> Result<SecretFile, ConfigError> {
    check_no_pipe(path)?;
    SecretFile::read(path)
}

fn certificate_files(
    source: &Source,
    raw: &RawNode,
    node_id: Option<&NodeId>,
) -> Result<CredentialFiles, ConfigError> {
    let quic = raw.quic.get_ref();
    let (Some(authority), Some(certificate), Some(key)) =
        (&quic.authority, &quic.certificate, &quic.key)
    else {
        let right = "set all of quic.authority, quic.certificate and quic.key";
        return Err(source.mistake(&raw.quic_span(), "quic", "incomplete TLS settings", right));
    };
    let resolve = |name, path: &str| -> Result<PathBuf, ConfigError> {
        let path = with_node_id(path, node_id).ok_or_else(|| {
            let wrong = format!("{path:?} uses the node id, but none is configured");
            source.mistake(
                &raw.quic_span(),
                name,
                wrong,
                "set node_id or TOLLGATE_NODE_ID",
            )
        })?;
        Ok(source.resolve(&path))
    };
    Ok(CredentialFiles {
        authority: source.resolve(authority.get_ref()),
        certificate: resolve("quic.certificate", certificate.get_ref())?,
        key: resolve("quic.key", key.get_ref())?,
    })
}

fn lifetime(source: &Source, raw: &RawNode) -> Result<Duration, ConfigError> {
    let Some(value) = &raw.quic.get_ref().certificate_lifetime else {
        return Ok(DEFAULT_LIFETIME);
    };
    let lifetime = Duration::from(value.get_ref().0);
    if lifetime < MIN_LIFETIME {
        let right = format!("the minimum is \"{}s\"", MIN_LIFETIME.as_secs());
        return Err(source.mistake(
            &value.span(),
            "quic.certificate_lifetime",
            "too short",
            right,
        ));
    }
    Ok(lifetime)
}

/// The placeholder for the node's id in the paths of its certificate and key.
const NODE_ID_PLACEHOLDER: &str = "{node_id}";

/// Substitutes the node's id in a path; `None` if the path needs an id and none is configured.
fn with_node_id(path: &str, node_id: Option<&NodeId>) -> Option<String> {
    match node_id {
        Some(node_id) => Some(path.replace(NODE_ID_PLACEHOLDER, node_id.as_str())),
        None => (!path.contains(NODE_ID_PLACEHOLDER)).then(|| path.to_owned()),
    }
}
