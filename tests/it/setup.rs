//! Nodes started from flags and a secret, and the commands that operate them.

mod cluster;
mod mistakes;
mod namespaces;
mod operator;
mod restart;
mod secrets;
mod single;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write as _},
    net::{SocketAddr, TcpListener, UdpSocket},
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use tempfile::TempDir;

use crate::harness::{Node, Signal, send_signal, text, tollgate, until};

const PATIENCE: Duration = Duration::from_secs(60);
const POLICIES: &str = "[[limit]]\nname = 'per-ip'\nkey = ['ip']\nlimit = 20\nwindow = '1h'\n";

/// A working directory that starts with only `policies.toml`.
pub(crate) struct Host {
    directory: TempDir,
    http: SocketAddr,
    pub(crate) quic: SocketAddr,
}

impl Host {
    pub(crate) fn new() -> Self {
        let host = Self {
            directory: tempfile::tempdir().unwrap(),
            http: unused_address(|any| TcpListener::bind(any)?.local_addr()),
            quic: unused_address(|any| UdpSocket::bind(any)?.local_addr()),
        };
        host.write("policies.toml", POLICIES);
        host
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces a file atomically.
    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path("partial"), content).unwrap();
        fs::rename(self.path("partial"), self.path(name)).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    fn api(&self) -> Node {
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
    fn run(&self, arguments: &str) -> String {
        succeeded(&self.command(arguments).output().unwrap())
    }

    /// Expects a usage error that names the cause, and returns it.
    #[track_caller]
    fn assert_rejects(&self, arguments: &str, cause: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments}: {error}");
        assert!(error.contains(cause), "{arguments}: {error}");
        error
    }

    fn spawn(&self, command: &mut Command) -> Process {
        let log = File::create(self.path("log")).unwrap();
        Process(command.stderr(log).spawn().unwrap())
    }

    /// Starts a node and waits until it is ready.
    fn start(&self, flags: &str) -> Process {
        let mut process = self.spawn(&mut self.command(&format!("node {flags}")));
        let mut api = self.api();
        until("the node is ready", PATIENCE, || {
            assert_eq!(process.0.try_wait().unwrap(), None, "{}", self.read("log"));
            api.get("/readyz").ok().filter(|it| it.status == 200)
        });
        process
    }

    fn logged(&self, message: &str) -> usize {
        self.read("log").matches(message).count()
    }

    fn until_logged(&self, message: &str, times: usize) {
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

/// A free loopback address that no other host has. The kernel may offer a port again until its node has bound it, and
/// one node would then answer the requests for both hosts.
fn unused_address(bind: impl Fn(&str) -> io::Result<SocketAddr>) -> SocketAddr {
    static TAKEN: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    loop {
        let address = bind("127.0.0.1:0").unwrap();
        if TAKEN.lock().insert(address) {
            return address;
        }
    }
}

/// A child process that is killed on drop.
pub(crate) struct Process(pub(crate) Child);

impl Process {
    fn stop(mut self) {
        send_signal(self.0.id(), Signal::Terminate);
        assert!(until("the node exits", PATIENCE, || self.0.try_wait().unwrap()).success());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[track_caller]
fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout)
}
