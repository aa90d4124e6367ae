//! Nodes with the files of `tollgate dev`. They stop gracefully, because a process writes its profile when it exits.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use serde::Deserialize;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::web::{Sender, Version};

pub(crate) const POLICIES: &str = include_str!("../policies.toml");
const ENVOY_RULES: &str = include_str!("../envoy.yaml");
const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) struct Cluster {
    binary: PathBuf,
    nodes: Vec<Node>,
    processes: Vec<Option<Child>>,
    _folder: TempDir,
}

/// A node as `dev` announces it.
#[derive(Clone, Deserialize)]
pub(crate) struct Node {
    /// A URL.
    pub(crate) http: String,
    pub(crate) quic: SocketAddr,
    pub(crate) grpc: String,
    pub(crate) redis: String,
    config: PathBuf,
    #[serde(skip)]
    pub(crate) has_tls: bool,
}

#[derive(Deserialize)]
struct Announcement {
    dir: PathBuf,
    nodes: Vec<Node>,
}

impl Cluster {
    /// `dev` removes its files once its last node has stopped, so the nodes run from a copy.
    pub(crate) async fn start(binary: &Path, size: usize) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let path = folder.path();
        fs::create_dir(path.join("envoy"))?;
        fs::write(path.join("envoy/mesh.yaml"), ENVOY_RULES)?;
        fs::write(path.join("policies.toml"), POLICIES)?;
        let mut dev = Command::new(binary)
            .args(["dev", "--json", "--base-port=0", &format!("--nodes={size}")])
            .args(["--policies=policies.toml", "--envoy-config=envoy"])
            .args(["--check-deadline=4s", "--forward-timeout=3s"])
            .current_dir(path)
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run {}", binary.display()))?;
        let mut lines = BufReader::new(dev.stdout.take().context("no output")?).lines();
        let line = timeout(PATIENCE, lines.next_line()).await??;
        let Announcement { dir, mut nodes } = serde_json::from_str(&line.context("`dev` failed")?)?;
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::copy(entry.path(), path.join(entry.file_name()))?;
            }
        }
        terminate(dev).await?;
        let mut processes = Vec::new();
        for node in &mut nodes {
            node.config = path.join(node.config.strip_prefix(&dir)?);
            processes.push(Some(node.spawn(binary)?));
        }
        for node in &nodes {
            node.until_ready().await?;
        }
        Ok(Self {
            binary: binary.to_owned(),
            nodes,
            processes,
            _folder: folder,
        })
    }

    pub(crate) fn node(&self, index: usize) -> Result<&Node> {
        self.nodes.get(index).context("no such node")
    }

    pub(crate) async fn stop(&mut self, index: usize) -> Result<()> {
        terminate(
            self.processes[index]
                .take()
                .context("the node has stopped")?,
        )
        .await
    }

    pub(crate) async fn stop_all(mut self) -> Result<()> {
        for index in 0..self.nodes.len() {
            self.stop(index).await?;
        }
        Ok(())
    }

    pub(crate) async fn restart(&mut self, index: usize) -> Result<()> {
        self.processes[index] = Some(self.node(index)?.spawn(&self.binary)?);
        self.node(index)?.until_ready().await
    }

    /// Applies to HTTP, from the next start.
    pub(crate) fn require_tls(&mut self, index: usize) -> Result<()> {
        let node = &mut self.nodes[index];
        let files = format!(
            "[http]\ncertificate = 'n{0}.pem'\nkey = 'n{0}.key'",
            index + 1
        );
        fs::write(
            &node.config,
            fs::read_to_string(&node.config)?.replace("[http]", &files),
        )?;
        node.has_tls = true;
        Ok(())
    }
}

impl Node {
    pub(crate) fn read(&self, file: &str) -> Result<Vec<u8>> {
        Ok(fs::read(self.config.with_file_name(file))?)
    }

    pub(crate) fn name(&self) -> String {
        let stem = self.config.file_stem().unwrap_or_default();
        stem.to_string_lossy().into_owned()
    }

    pub(crate) fn client_tls(&self, alpn: &str) -> Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(
            &self.read("authority.pem")?,
        )?)?;
        let certificate = CertificateDer::from_pem_slice(&self.read("client.pem")?)?;
        let key = PrivateKeyDer::from_pem_slice(&self.read("client.key")?)?;
        let mut config = ClientConfig::builder_with_provider(tollgate_tls::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate], key)?;
        config.alpn_protocols = vec![alpn.into()];
        Ok(config)
    }

    fn spawn(&self, binary: &Path) -> Result<Child> {
        let mut command = Command::new(binary);
        command.args(["node", "--config"]).arg(&self.config);
        Ok(command.stderr(Stdio::null()).kill_on_drop(true).spawn()?)
    }

    async fn until_ready(&self) -> Result<()> {
        let is_ready = async || {
            Sender::connect(self, Version::Http1)
                .await?
                .is_ready()
                .await
        };
        let polling = async {
            while !is_ready().await.unwrap_or(false) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        let ready = timeout(PATIENCE, polling).await;
        ready.with_context(|| format!("{} did not become ready", self.name()))
    }
}

async fn terminate(mut child: Child) -> Result<()> {
    let id = child.id().context("the process has exited")?;
    kill_process(
        Pid::from_raw(id.try_into()?).context("no process id")?,
        Signal::TERM,
    )?;
    let status = timeout(PATIENCE, child.wait()).await??;
    ensure!(
        status.success(),
        "a process of the cluster ended with {status}"
    );
    Ok(())
}
