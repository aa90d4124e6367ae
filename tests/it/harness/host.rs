//! One node in a directory of its own, started from flags or files.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Output, Stdio},
    thread,
    time::Duration,
};

use tempfile::TempDir;

use super::{Node, Ports, Process, text, tollgate, until};

pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
pub(crate) const POLICIES: &str =
    "[[limit]]\nname = 'per-ip'\nkey = ['ip']\nlimit = 20\nwindow = '1h'\n";

/// A working directory that starts with only `policies.toml`.
pub(crate) struct Host {
    pub(crate) directory: TempDir,
    pub(crate) http: SocketAddr,
    pub(crate) quic: SocketAddr,
    _ports: Ports,
}

impl Host {
    pub(crate) fn new() -> Self {
        let ports = Ports::reserve();
        let host = Self {
            directory: tempfile::tempdir().unwrap(),
            http: ports.tcp,
            quic: ports.udp,
            _ports: ports,
        };
        host.write("policies.toml", POLICIES);
        host
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces a file atomically.
    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path("partial"), content).unwrap();
        fs::rename(self.path("partial"), self.path(name)).unwrap();
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    pub(crate) fn api(&self) -> Node {
        Node::new(&self.url())
    }

    /// A `tollgate` command with this host's ports. `$URL` stands for its node.
    pub(crate) fn command(&self, arguments: &str) -> Command {
        let mut command = tollgate();
        command
            .args(arguments.replace("$URL", &self.url()).split_whitespace())
            .env("TOLLGATE_HTTP", self.http.to_string())
            .env("TOLLGATE_QUIC", self.quic.to_string())
            .stdin(Stdio::null())
            .current_dir(&self.directory);
        command
    }

    #[track_caller]
    pub(crate) fn run(&self, arguments: &str) -> String {
        succeeded(&self.command(arguments).output().unwrap())
    }

    /// Expects a usage error that names the cause, and returns it.
    #[track_caller]
    pub(crate) fn assert_rejects(&self, arguments: &str, cause: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments}: {error}");
        assert!(error.contains(cause), "{arguments}: {error}");
        error
    }

    pub(crate) fn spawn(&self, command: &mut Command) -> Process {
        let log = File::create(self.path("log")).unwrap();
        Process::spawn(command.stderr(log))
    }

    /// Starts a node and waits until it is ready.
    pub(crate) fn start(&self, flags: &str) -> Process {
        self.start_command(&mut self.command(&format!("node {flags}")))
    }

    pub(crate) fn start_command(&self, command: &mut Command) -> Process {
        let mut process = self.spawn(command);
        let mut api = self.api();
        until("the node is ready", PATIENCE, || {
            assert_eq!(process.0.try_wait().unwrap(), None, "{}", self.read("log"));
            api.get("/readyz").ok().filter(|it| it.status == 200)
        });
        process
    }

    pub(crate) fn logged(&self, message: &str) -> usize {
        self.read("log").matches(message).count()
    }

    pub(crate) fn until_logged(&self, message: &str, times: usize) {
        until(message, PATIENCE, || {
            (self.logged(message) >= times).then_some(())
        });
    }
}

impl Drop for Host {
    /// Shows the node's log after a failure, since the directory is about to be deleted.
    fn drop(&mut self) {
        if thread::panicking()
            && let Ok(log) = fs::read_to_string(self.path("log"))
        {
            drop(writeln!(io::stderr(), "log of {}:\n{log}", self.http));
        }
    }
}

/// Hosts with the same secret.
pub(crate) fn hosts<const N: usize>() -> [Host; N] {
    let hosts = [(); N].map(|()| Host::new());
    let secret = hosts[0].run("keygen");
    hosts.iter().for_each(|host| host.write("secret", &secret));
    hosts
}

#[track_caller]
pub(crate) fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout)
}
