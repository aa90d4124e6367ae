//! `tollgate certs` and `tollgate keygen`: create a cluster's CA, certificates and secrets.
//!
//! No file is overwritten without `--replace`, and keys are readable only by their owner.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use rand::{TryRng as _, rngs::SysRng};
use tollgate_cluster::ClusterName;
use tollgate_config::SecretFile;
use tollgate_limit::NodeId;
use tollgate_node::{
    TokioClock,
    certificates::{
        AUTHORITY_SPAN, Authority, ClusterSecret, IssueError, LEAF_SPAN, Pem, Validity,
    },
};

use super::{
    Exit, Failure,
    files::{self, Readers},
};
use crate::{
    arguments::{CertsInitArguments, CertsIssueArguments, KeygenArguments},
    output,
};

/// The file name of the CA certificate.
pub(super) const AUTHORITY_CERTIFICATE: &str = "authority.pem";
/// The file name of the CA's private key.
pub(super) const AUTHORITY_KEY: &str = "authority.key";
/// The file name of the cluster's hash key.
pub(super) const HASH_KEY: &str = "hash.key";
/// The file name of the cluster-wide settings.
pub(super) const CLUSTER_FILE: &str = "cluster.toml";

/// The files that `certs init` creates.
const CLUSTER_FILES: [&str; 4] = [AUTHORITY_CERTIFICATE, AUTHORITY_KEY, HASH_KEY, CLUSTER_FILE];
/// The shortest validity period of a certificate.
const MIN_VALIDITY: Duration = Duration::from_secs(1);

pub(super) fn init(arguments: &CertsInitArguments) -> Result<Exit, Failure> {
    let cluster = ClusterName::new(&arguments.cluster).ok_or_else(|| {
        let form = "expected 1 to 63 characters of a-z, 0-9 and '-'";
        Failure::Usage(format!(
            "{:?} is not a cluster name; {form}",
            arguments.cluster
        ))
    })?;
    check_validity(arguments.valid_for)?;
    let exists = |name: &&str| arguments.out.join(name).is_file();
    if arguments.keep && CLUSTER_FILES.iter().all(exists) {
        output::note("all files already exist; nothing was changed");
        return Ok(Exit::Done);
    }
    make_cluster(&arguments.out, &cluster, arguments.valid_for)?;
    for name in CLUSTER_FILES {
        output::line(arguments.out.join(name).display())?;
    }
    output::note(
        "authority.key can issue node certificates: keep it off the nodes. Copy authority.pem, \
         hash.key and cluster.toml to every node.",
    );
    Ok(Exit::Done)
}

/// Writes a new CA, hash key and `cluster.toml`.
pub(super) fn make_cluster(
    folder: &Path,
    cluster: &ClusterName,
    valid_for: Option<Duration>,
) -> Result<Authority, Failure> {
    files::make_folder(folder)?;
    files::refuse_existing(CLUSTER_FILES.iter().map(|name| folder.join(name)))?;
    let authority =
        Authority::with_p256_key(cluster, validity(valid_for.unwrap_or(AUTHORITY_SPAN)));
    let authority = authority.map_err(|error| failed(&error))?;
    let Pem { certificate, key } = authority.pem();
    files::write_new(&folder.join(AUTHORITY_KEY), &key, Readers::Owner)?;
    files::write_new(
        &folder.join(AUTHORITY_CERTIFICATE),
        &certificate,
        Readers::Anyone,
    )?;
    files::write_new(
        &folder.join(HASH_KEY),
        &format!("{}\n", hash_key()?),
        Readers::Owner,
    )?;
    let text = format!("name = \"{cluster}\"\nhash_key_file = \"{HASH_KEY}\"\n");
    files::write_new(&folder.join(CLUSTER_FILE), &text, Readers::Anyone)?;
    Ok(authority)
}

pub(super) fn issue(arguments: &CertsIssueArguments) -> Result<Exit, Failure> {
    check_validity(arguments.valid_for)?;
    let secret = arguments
        .secret_file
        .as_deref()
        .map(SecretFile::read)
        .transpose()?;
    let authority = match &secret {
        Some(secret) => secret.authority()?,
        None => read_authority(&arguments.authority)?,
    };
    let validity = validity(arguments.valid_for.unwrap_or(LEAF_SPAN));
    let mut issued = Vec::new();
    for name in &arguments.node {
        issued.push((name, issue_node(&authority, name, validity)?));
    }
    if let Some(name) = &arguments.client {
        let pem = if arguments.allow_adjust {
            authority.issue_adjusting_client(name, validity)
        } else {
            authority.issue_client(name, validity)
        };
        issued.push((name, pem.map_err(|error| failed(&error))?));
    }
    let files = || {
        issued
            .iter()
            .flat_map(|(name, _)| pem_files(&arguments.out, name))
    };
    if let Some(secret) = &secret {
        write_trusted(secret, arguments)?;
    }
    if arguments.replace {
        files().try_for_each(|file| files::remove(&file))?;
    }
    files::refuse_existing(files())?;
    for (name, pem) in &issued {
        for file in write_pem(&arguments.out, name, pem)? {
            output::line(file.display())?;
        }
    }
    Ok(Exit::Done)
}

fn read_authority(folder: &Path) -> Result<Authority, Failure> {
    let authority = Authority::from_pem(&Pem {
        certificate: files::read(&folder.join(AUTHORITY_CERTIFICATE))?,
        key: files::read(&folder.join(AUTHORITY_KEY))?,
    });
    authority.map_err(|error| failed(&error))
}

/// Writes the CA certificates that a client must trust, unless they are already there.
fn write_trusted(secret: &SecretFile, arguments: &CertsIssueArguments) -> Result<(), Failure> {
    let path = arguments.out.join(AUTHORITY_CERTIFICATE);
    if arguments.client.as_deref() == Some("authority") {
        let reason = "holds the CA certificate; choose another client name";
        return Err(Failure::Usage(format!("{} {reason}", path.display())));
    }
    let trusted = secret.trusted()?;
    if !files::read(&path).is_ok_and(|existing| existing == trusted) {
        // Never replace the certificate of a CA from `certs init`.
        if arguments.replace && !arguments.out.join(AUTHORITY_KEY).exists() {
            files::remove(&path)?;
        }
        files::refuse_existing([&path])?;
        files::make_folder(&arguments.out)?;
        files::write_new(&path, &trusted, Readers::Anyone)?;
    }
    Ok(output::line(path.display())?)
}

/// Issues a node's certificate, valid for a year, and writes it and its key.
pub(super) fn make_node(authority: &Authority, folder: &Path, name: &str) -> Result<(), Failure> {
    let pem = issue_node(authority, name, validity(LEAF_SPAN))?;
    write_pem(folder, name, &pem).map(drop)
}

/// Issues a client certificate with the adjust right, valid for a year, and writes it and its key.
pub(super) fn make_client(authority: &Authority, folder: &Path, name: &str) -> Result<(), Failure> {
    let pem = authority.issue_adjusting_client(name, validity(LEAF_SPAN));
    write_pem(folder, name, &pem.map_err(|error| failed(&error))?).map(drop)
}

fn issue_node(authority: &Authority, name: &str, validity: Validity) -> Result<Pem, Failure> {
    let node = NodeId::new(name).ok_or_else(|| {
        let form = "expected 1 to 64 characters of A-Z, a-z, 0-9, '.', '_' and '-'";
        Failure::Usage(format!("{name:?} is not a node id; {form}"))
    })?;
    authority
        .issue_node(&node, validity)
        .map_err(|error| failed(&error))
}

fn write_pem(folder: &Path, name: &str, pem: &Pem) -> Result<[PathBuf; 2], Failure> {
    files::make_folder(folder)?;
    let [certificate, key] = pem_files(folder, name);
    files::refuse_existing([&certificate, &key])?;
    files::write_new(&key, &pem.key, Readers::Owner)?;
    files::write_new(&certificate, &pem.certificate, Readers::Anyone)?;
    Ok([certificate, key])
}

/// The paths of the certificate and key files for `name`.
fn pem_files(folder: &Path, name: &str) -> [PathBuf; 2] {
    ["pem", "key"].map(|kind| folder.join(format!("{name}.{kind}")))
}

/// Rejects a validity period so short that the certificate would expire at once.
fn check_validity(valid_for: Option<Duration>) -> Result<(), Failure> {
    match valid_for {
        Some(span) if span < MIN_VALIDITY => Err(Failure::Usage(format!(
            "--valid-for must be at least {} s, for example 90d",
            MIN_VALIDITY.as_secs()
        ))),
        Some(_) | None => Ok(()),
    }
}

fn validity(span: Duration) -> Validity {
    Validity::new(TokioClock::system_unix_seconds(), span)
}

/// A new hash key, as 32 hexadecimal digits.
fn hash_key() -> Result<String, Failure> {
    let mut bytes = [0; 16];
    let filled = SysRng.try_fill_bytes(&mut bytes);
    filled.map_err(|error| Failure::Runtime(format!("cannot read system randomness: {error}")))?;
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}

fn failed(error: &IssueError) -> Failure {
    match error {
        IssueError::Failed(_) => Failure::Runtime(error.to_string()),
        IssueError::AuthorityKey(_)
        | IssueError::AuthorityCertificate(_)
        | IssueError::AuthorityMismatch
        | IssueError::ClientName => Failure::Usage(error.to_string()),
    }
}

/// `tollgate keygen`: creates a cluster secret, or the successor of one.
pub(super) fn keygen(arguments: &KeygenArguments) -> Result<Exit, Failure> {
    let secret = match &arguments.rotate {
        Some(path) => SecretFile::read(path)?.current().successor(),
        None => ClusterSecret::generate(),
    };
    let secret = secret.map_err(|error| Failure::Runtime(error.to_string()))?;
    match &arguments.out {
        None => output::line(secret.reveal())?,
        Some(path) if arguments.keep && path.exists() => {
            SecretFile::read(path)?;
            output::note("the secret already exists; nothing was changed");
        }
        Some(path) => {
            files::refuse_existing([path])?;
            files::write_new(path, &format!("{}\n", secret.reveal()), Readers::Owner)?;
        }
    }
    Ok(Exit::Done)
}
