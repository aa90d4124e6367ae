//! Derives a cluster's CA, node keys and hash key from one secret, with HKDF-SHA256.
//!
//! The *hash key* maps rate-limit keys to counters, so changing it would reset them all. The first
//! secret derives it, and each rotated secret carries it as a suffix. Nodes keep their secrets
//! across upgrades, so the derivation must not change.

use std::{fmt, str::FromStr, time::Duration};

use thiserror::Error;
use tollgate_cluster::ClusterName;
use tollgate_limit::{HashKey, NodeId};
use tollgate_tls::hkdf::{HKDF_SHA256, Salt};

use super::{Authority, IssueError, Pem, Validity, ed25519_key, random_bytes};

/// A 256-bit secret. Its holder can act as any node of the cluster.
#[derive(Clone)]
pub struct ClusterSecret {
    key: [u8; 32],
    inherited_hash_key: Option<[u8; 16]>,
}

/// The text is not a [`ClusterSecret`]. The message never quotes it.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SecretError {
    /// It has this many characters instead of 64.
    #[error("the secret has {0} characters instead of 64 hexadecimal digits")]
    Length(usize),
    /// It has the right length, but may be a passphrase.
    #[error("the secret contains characters other than hexadecimal digits")]
    NotHexadecimal,
    /// The suffix of a rotated secret is damaged.
    #[error("the secret does not have 32 hexadecimal digits after its dot")]
    Suffix,
}

impl ClusterSecret {
    /// Generates the secret of a new cluster.
    ///
    /// # Errors
    /// [`IssueError::Failed`] if the system has no randomness.
    pub fn generate() -> Result<Self, IssueError> {
        Ok(Self {
            key: random_bytes()?,
            inherited_hash_key: None,
        })
    }

    /// Generates a secret with an unrelated CA and the same hash key.
    ///
    /// # Errors
    /// As [`Self::generate`].
    pub fn successor(&self) -> Result<Self, IssueError> {
        Ok(Self {
            inherited_hash_key: Some(self.hash_key_bytes()),
            ..Self::generate()?
        })
    }

    /// The text that [`FromStr`] parses: 64 hexadecimal digits, then, after a rotation, a dot and the hash key.
    #[must_use]
    pub fn reveal(&self) -> String {
        match &self.inherited_hash_key {
            Some(hash_key) => format!("{}.{}", to_hex(&self.key), to_hex(hash_key)),
            None => to_hex(&self.key),
        }
    }

    /// The cluster's hash key.
    #[must_use]
    pub fn hash_key(&self) -> HashKey {
        HashKey::new(self.hash_key_bytes())
    }

    /// Whether both descend from the same first secret.
    #[must_use]
    pub fn is_related_to(&self, other: &Self) -> bool {
        self.hash_key_bytes() == other.hash_key_bytes()
    }

    /// The CA. Its certificate never expires and is the same wherever it is derived.
    ///
    /// # Errors
    /// [`IssueError::Failed`] on a bug in the certificate library.
    pub fn authority(&self, cluster: &ClusterName) -> Result<Authority, IssueError> {
        let key = ed25519_key(&self.derive("ca key"))?;
        Authority::with_key(cluster, key, Validity::new(0, Duration::MAX))
    }

    /// Issues a node certificate. The key depends only on the secret and the node id, so a restarted node can end its
    /// earlier connections with QUIC stateless resets.
    ///
    /// # Errors
    /// As [`Self::authority`].
    pub fn issue_node(
        &self,
        cluster: &ClusterName,
        node: &NodeId,
        validity: Validity,
    ) -> Result<Pem, IssueError> {
        let key = ed25519_key(&self.derive(&format!("node key {node}")))?;
        self.authority(cluster)?.certify_node(node, &key, validity)
    }

    fn hash_key_bytes(&self) -> [u8; 16] {
        self.inherited_hash_key.unwrap_or_else(|| {
            let block = self.derive("hash key");
            std::array::from_fn(|index| block[index])
        })
    }

    #[expect(
        clippy::expect_used,
        reason = "HKDF fails only for other output lengths"
    )]
    fn derive(&self, label: &str) -> [u8; 32] {
        let mut block = [0; 32];
        Salt::new(HKDF_SHA256, b"tollgate cluster secret v1")
            .extract(&self.key)
            .expand(&[label.as_bytes()], HKDF_SHA256)
            .and_then(|output| output.fill(&mut block))
            .expect("one SHA-256 block has 32 bytes");
        block
    }
}

impl FromStr for ClusterSecret {
    type Err = SecretError;

    fn from_str(text: &str) -> Result<Self, SecretError> {
        let (key, suffix) = match text.split_once('.') {
            Some((key, suffix)) => (key, Some(suffix)),
            None => (text, None),
        };
        Ok(Self {
            key: from_hex(key)?,
            inherited_hash_key: suffix
                .map(from_hex)
                .transpose()
                .or(Err(SecretError::Suffix))?,
        })
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSecret").finish_non_exhaustive()
    }
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex<const N: usize>(text: &str) -> Result<[u8; N], SecretError> {
    let length = text.chars().count();
    if length != 2 * N {
        return Err(SecretError::Length(length));
    }
    let digit = |character: char| u8::try_from(character.to_digit(16)?).ok();
    let digits: Option<Vec<u8>> = text.chars().map(digit).collect();
    let digits = digits.ok_or(SecretError::NotHexadecimal)?;
    Ok(std::array::from_fn(|index| {
        digits[2 * index] << 4 | digits[2 * index + 1]
    }))
}
