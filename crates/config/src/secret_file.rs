//! The secret file: one cluster secret per line. The first issues certificates, and all are trusted.

use std::{
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
    time::Duration,
};

use tollgate_cluster::ClusterName;
use tollgate_node::{
    certificates::{Authority, ClusterSecret, Validity},
    credentials::{CredentialPem, Credentials, Holder},
};

use super::{ClusterFile, ConfigError, Digest, change_detector::track};

const MAX_BYTES: u64 = 16 << 10;
const MAX_SECRETS: usize = 8;
const WITHOUT_FILE: &str = "secret";
const CREATE_ADVICE: &str = "create a secret with `tollgate keygen`";
const ROTATE_ADVICE: &str = "create the new secret with `tollgate keygen --rotate FILE`";

/// A validated secret file. All of its secrets have the same hash key.
#[derive(Clone, Debug)]
pub struct SecretFile {
    /// Without a file, this only names the secret in messages.
    path: PathBuf,
    is_file: bool,
    current: ClusterSecret,
    others: Vec<ClusterSecret>,
}

impl SecretFile {
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let mut bytes = Vec::new();
        track(path, || {
            File::open(path)?
                .take(MAX_BYTES + 1)
                .read_to_end(&mut bytes)
        })
        .map_err(|error| invalid(path, format!("cannot read the secret file: {error}")))?;
        if bytes.len() as u64 > MAX_BYTES {
            return Err(ConfigError::TooLong {
                file: path.to_owned(),
                max_bytes: MAX_BYTES,
            });
        }
        // This follows a byte order mark, because PowerShell redirects output as UTF-16.
        Self::parse(path, &encoding_rs::UTF_8.decode(&bytes).0)
    }

    pub(super) fn from_text(text: &str) -> Result<Self, ConfigError> {
        let parsed = Self::parse(Path::new(WITHOUT_FILE), text)?;
        Ok(Self {
            is_file: false,
            ..parsed
        })
    }

    /// A new secret, which the caller has to save if there is a `path`.
    pub(super) fn generate(path: Option<PathBuf>) -> Result<Self, ConfigError> {
        let is_file = path.is_some();
        let path = path.unwrap_or_else(|| WITHOUT_FILE.into());
        let current = ClusterSecret::generate().map_err(|error| invalid(&path, error))?;
        Ok(Self {
            path,
            is_file,
            current,
            others: Vec::new(),
        })
    }

    fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let mut secrets: Vec<ClusterSecret> = Vec::new();
        for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
            // Concatenated files can have a byte order mark on any line.
            let line = line.trim_start_matches('\u{feff}').trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let at_line = |reason: String| invalid(path, format!("line {number}: {reason}"));
            let secret = line
                .parse()
                .map_err(|error| at_line(format!("{error}; {CREATE_ADVICE}")))?;
            if secrets.iter().any(|other| !other.is_related_to(&secret)) {
                return Err(at_line(format!(
                    "the secrets belong to different clusters; {ROTATE_ADVICE}"
                )));
            }
            if secrets.len() == MAX_SECRETS {
                return Err(at_line(format!(
                    "a file can hold at most {MAX_SECRETS} secrets"
                )));
            }
            secrets.push(secret);
        }
        if secrets.is_empty() {
            return Err(invalid(
                path,
                format!("the file contains no secret; {CREATE_ADVICE}"),
            ));
        }
        Ok(Self {
            path: path.to_owned(),
            is_file: true,
            current: secrets.remove(0),
            others: secrets,
        })
    }

    pub const fn is_file(&self) -> bool {
        self.is_file
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The secret that issues certificates.
    pub const fn current(&self) -> &ClusterSecret {
        &self.current
    }

    pub fn digest(&self) -> Digest {
        let secrets: String = self.all().map(ClusterSecret::reveal).collect();
        Digest::of([secrets.as_str()])
    }

    /// The equivalent of `cluster.toml`. The name is fixed, because the secret identifies the cluster.
    #[expect(clippy::expect_used, reason = "the name is a valid constant")]
    pub(super) fn cluster(&self) -> ClusterFile {
        ClusterFile {
            name: ClusterName::new("tollgate").expect("a valid cluster name"),
            hash_key: self.current.hash_key(),
        }
    }

    /// Fails if the hash key differs from that of a running node, which could not change it.
    pub fn check_replaces(&self, active: &Self) -> Result<(), ConfigError> {
        if self.current.is_related_to(&active.current) {
            return Ok(());
        }
        Err(invalid(
            &self.path,
            format!("the secret belongs to a different cluster; {ROTATE_ADVICE}"),
        ))
    }

    /// The CA that issues certificates.
    pub fn authority(&self) -> Result<Authority, ConfigError> {
        self.authority_of(&self.current)
    }

    /// The CA certificates of all secrets, as PEM.
    pub fn trusted(&self) -> Result<String, ConfigError> {
        self.all()
            .map(|secret| Ok(self.authority_of(secret)?.pem().certificate))
            .collect()
    }

    /// Issues a node's certificate.
    pub fn credentials(
        &self,
        holder: &Holder<'_>,
        lifetime: Duration,
    ) -> Result<Credentials, ConfigError> {
        let validity = Validity::new(holder.unix_seconds, lifetime);
        let issued = self
            .current
            .issue_node(holder.cluster, holder.node, validity);
        let issued = issued.map_err(|error| invalid(&self.path, error))?;
        let pem = CredentialPem {
            authority: &self.trusted()?,
            certificate: &issued.certificate,
            key: &issued.key,
        };
        Credentials::from_pem(&pem, holder).map_err(|error| invalid(&self.path, error))
    }

    fn authority_of(&self, secret: &ClusterSecret) -> Result<Authority, ConfigError> {
        let authority = secret.authority(&self.cluster().name);
        authority.map_err(|error| invalid(&self.path, error))
    }

    fn all(&self) -> impl Iterator<Item = &ClusterSecret> {
        std::iter::once(&self.current).chain(&self.others)
    }
}

fn invalid(path: &Path, reason: impl ToString) -> ConfigError {
    ConfigError::Secret {
        file: path.to_owned(),
        reason: reason.to_string(),
    }
}
