//! The files of a development cluster: certificates, policies, Envoy configuration and each node's settings.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use tempfile::TempDir;
use tollgate_cluster::ClusterName;
use tollgate_config::{DataDir, EnvoyTexts};

use super::{
    first_check::first_check,
    policy_copy::{POLICIES, PolicyCopy},
    ports::{self, Ports, Reservation},
};
use crate::{
    arguments::DevArguments,
    command::{
        Failure, certs,
        files::{self, Readers},
    },
};

/// The name of the client certificate that is issued with those of the nodes.
const CLIENT: &str = "client";
/// The prefix of the fatal error that a node prints when it exits.
const ERROR_PREFIX: &str = "tollgate:";

/// A development cluster's folder, removed when it is dropped, and its nodes.
#[derive(Debug)]
pub(super) struct Layout {
    folder: TempDir,
    pub(super) policies: PolicyCopy,
    /// The Envoy configuration as it was copied.
    envoy: Option<EnvoyFiles>,
    /// The body of a check to try first.
    pub(super) first_check: String,
    pub(super) nodes: Vec<NodePlan>,
    _reservation: Reservation,
}

/// The ports and files of one node.
#[derive(Clone, Debug)]
pub(super) struct NodePlan {
    pub(super) id: String,
    pub(super) ports: Ports,
    pub(super) config: PathBuf,
    pub(super) log: PathBuf,
}

impl Layout {
    /// Chooses ports and writes all files.
    pub(super) fn make(arguments: &DevArguments) -> Result<Self, Failure> {
        let cluster = ClusterName::new("dev").ok_or_else(|| Failure::Usage("dev".to_owned()))?;
        let folder = tempfile::Builder::new().prefix("tollgate-dev-").tempdir()?;
        let path = folder.path();
        let authority = certs::make_cluster(path, &cluster, None)?;
        certs::make_client(&authority, path, CLIENT)?;
        let (policies, compiled) = PolicyCopy::make(arguments.policies.as_deref(), path)?;
        let envoy = arguments.envoy_config.as_deref();
        let envoy = envoy.map(EnvoyFiles::read).transpose()?;
        if let Some(files) = &envoy {
            files.write(&path.join(ENVOY_FOLDER))?;
        }
        let reservation = ports::choose(arguments.base_port, arguments.nodes)?;
        let mut nodes = Vec::new();
        for (number, ports) in (1..).zip(&reservation.nodes) {
            let id = format!("n{number}");
            certs::make_node(&authority, path, &id)?;
            nodes.push(NodePlan {
                config: path.join(format!("{id}.toml")),
                log: path.join(format!("{id}.log")),
                ports: *ports,
                id,
            });
        }
        for node in &nodes {
            files::write_new(
                &node.config,
                &node_file(node, &nodes, policies.name, arguments),
                Readers::Anyone,
            )?;
        }
        Ok(Self {
            folder,
            policies,
            envoy,
            first_check: first_check(&compiled.policies),
            nodes,
            _reservation: reservation,
        })
    }

    pub(super) fn folder(&self) -> impl std::fmt::Display {
        self.folder.path().display()
    }

    /// The fatal error in a node's log, or else the log's last line.
    pub(super) fn last_error(&self, id: &str) -> String {
        let log = fs::read_to_string(self.folder.path().join(format!("{id}.log")));
        last_error(&log.unwrap_or_default())
    }

    /// The nodes whose data directories are locked by a process.
    pub(super) fn still_running(&self) -> Vec<&str> {
        let held = |node: &&NodePlan| DataDir::is_held(&self.folder.path().join(&node.id));
        let running = self.nodes.iter().filter(held);
        running.map(|node| node.id.as_str()).collect()
    }

    pub(super) const fn serves_envoy(&self) -> bool {
        self.envoy.is_some()
    }

    /// Whether the copy of the Envoy configuration was edited.
    pub(super) fn has_edited_envoy_config(&self) -> bool {
        let copy = self.folder.path().join(ENVOY_FOLDER);
        self.envoy
            .as_ref()
            .is_some_and(|files| files.differ_from(&copy))
    }

    /// Keeps the folder instead of deleting it, and returns its path.
    pub(super) fn keep(self) -> PathBuf {
        self.folder.keep()
    }
}

/// The lines of a log from its last error on, else its last line.
fn last_error(log: &str) -> String {
    let lines: Vec<_> = log.lines().collect();
    let error = lines
        .iter()
        .rposition(|line| line.starts_with(ERROR_PREFIX));
    let from = error.unwrap_or_else(|| lines.len().saturating_sub(1));
    let message = lines.get(from..).unwrap_or_default().join("\n");
    match message.trim_prefix(ERROR_PREFIX).trim() {
        "" => "nothing was logged".to_owned(),
        message => message.to_owned(),
    }
}

fn node_file(
    node: &NodePlan,
    nodes: &[NodePlan],
    policies: &str,
    arguments: &DevArguments,
) -> String {
    let others = nodes.iter().filter(|other| other.id != node.id);
    let seeds: Vec<_> = others
        .map(|other| format!("\"{}\"", other.ports.quic))
        .collect();
    let mut text = format!(
        "# Start this node again: tollgate node --config {config}\n\
         node_id = \"{id}\"\n\
         data_dir = \"{id}\"\n\
         seeds = [{seeds}]\n",
        config = node.config.display(),
        id = node.id,
        seeds = seeds.join(", "),
    );
    if policies != POLICIES {
        text.push_str(&format!("policies = \"{policies}\"\n"));
    }
    let deadline = arguments.check_deadline.map(|span| span.as_millis());
    let forward = arguments.forward_timeout.map(|span| span.as_millis());
    let memory = arguments.max_memory_mb.map(u128::from);
    for (name, value) in [
        ("check_deadline_ms", deadline),
        ("forward_timeout_ms", forward),
        ("max_memory_mb", memory),
    ] {
        if let Some(value) = value {
            text.push_str(&format!("{name} = {value}\n"));
        }
    }
    let envoy = match arguments.envoy_config {
        Some(_) => format!("\n[envoy]\nconfig = \"{}\"\n", ENVOY_FOLDER),
        None => String::new(),
    };
    text + &format!(
        "\n[persistence]\n\
         \n[events]\nfile = \"{id}/events.jsonl\"\n\
         \n[http]\nlisten = \"{http}\"\n\
         \n[grpc]\nlisten = \"{grpc}\"\n\
         \n[redis]\nlisten = \"{redis}\"\n\
         {envoy}\
         \n[quic]\nlisten = \"{quic}\"\n\
         authority = \"{authority}\"\n\
         certificate = \"{id}.pem\"\n\
         key = \"{id}.key\"\n",
        http = node.ports.http,
        grpc = node.ports.grpc,
        redis = node.ports.redis,
        quic = node.ports.quic,
        authority = certs::AUTHORITY_CERTIFICATE,
        id = node.id,
    )
}

/// The name of the copied Envoy configuration in the cluster's folder.
pub(super) const ENVOY_FOLDER: &str = "envoy";

/// The validated files of an Envoy configuration folder.
#[derive(Debug)]
struct EnvoyFiles(EnvoyTexts);

impl EnvoyFiles {
    /// Reads and validates a folder.
    fn read(folder: &Path) -> Result<Self, Failure> {
        let texts = EnvoyTexts::read(folder)?;
        texts.parse(false)?;
        Ok(Self(texts))
    }

    /// Creates `folder` with these files.
    fn write(&self, folder: &Path) -> io::Result<()> {
        fs::create_dir(folder)?;
        self.0.relative_files().try_for_each(|(name, text)| {
            let path = folder.join(name);
            fs::create_dir_all(path.parent().unwrap_or(folder))?;
            fs::write(path, text)
        })
    }

    fn differ_from(&self, folder: &Path) -> bool {
        EnvoyTexts::read(folder)
            .is_ok_and(|texts| texts.relative_files().ne(self.0.relative_files()))
    }
}

#[cfg(test)]
mod tests {
    use super::last_error;

    #[test]
    fn an_error_is_extracted_with_all_its_lines() {
        let log =
            "INFO the node starts\ntollgate: old\ntollgate: n1.toml:4:1: wrong\n 4 | x\n   | ^\n";
        assert_eq!(last_error(log), "n1.toml:4:1: wrong\n 4 | x\n   | ^");
        assert_eq!(last_error("first\nlast\n"), "last");
        assert_eq!(last_error(""), "nothing was logged");
    }
}
