//! Drives Docker through its command line, and builds the image under test.
//!
//! Every resource that a test creates is removed by its id.

use std::{
    io::Write as _,
    path::Path,
    process::Command,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
};

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
pub(crate) const IMAGE: &str = concat!("tollgate:", env!("CARGO_PKG_VERSION"));

/// A lock on Docker. One cluster runs at a time, so that tests do not compete for CPU.
#[derive(Debug)]
pub(crate) struct Engine {
    _turn: MutexGuard<'static, ()>,
}

impl Engine {
    /// Waits for its turn, and builds the image once. Panics if Docker is not available.
    pub(crate) fn acquire() -> Self {
        static TURN: Mutex<()> = Mutex::new(());
        static IS_BUILT: OnceLock<()> = OnceLock::new();
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        docker(&["version"]);
        IS_BUILT.get_or_init(|| build(&[]));
        Self { _turn: turn }
    }
}

/// Builds the image, and with `--demo` also the demo service's. `TOLLGATE_PREBUILT` names a static binary to pack
/// instead of building one.
pub(crate) fn build(arguments: &[&str]) {
    let mut build = Command::new(Path::new(ROOT).join("docker/build"));
    // The variables that Cargo sets for a test would trigger a rebuild of dependencies.
    for (name, _value) in std::env::vars_os() {
        let is_own = name.to_string_lossy().starts_with("CARGO_");
        if is_own && name != "CARGO_HOME" && name != "CARGO_TARGET_DIR" {
            build.env_remove(name);
        }
    }
    if let Some(binary) = std::env::var_os("TOLLGATE_PREBUILT") {
        build.arg("--binary").arg(binary);
    }
    run(build.args(arguments));
}

/// Prints a line, bypassing the test runner's output capture.
pub(crate) fn print_line(line: &str) {
    writeln!(std::io::stderr(), "{line}").unwrap();
}

/// Runs `docker` and returns its output.
///
/// # Panics
/// If it fails.
pub(crate) fn docker(arguments: &[&str]) -> String {
    run(Command::new("docker").args(arguments))
}

/// Runs a program and returns its output.
///
/// # Panics
/// If it fails.
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.output();
    let output = output.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let result = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {result}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// A Docker resource that is removed when dropped.
#[derive(Debug)]
pub(crate) struct Owned {
    pub(crate) id: String,
    remove: &'static [&'static str],
}

impl Owned {
    /// Creates a container with `docker create` or `docker run -d`.
    pub(crate) fn container(arguments: &[&str]) -> Self {
        let remove = &["rm", "--force", "--volumes"];
        Self::new(arguments, remove)
    }

    /// A new network; `None` if its addresses are taken.
    pub(crate) fn network(arguments: &[&str]) -> Option<Self> {
        let mut create = Command::new("docker");
        let result = create
            .args(["network", "create"])
            .args(arguments)
            .output()
            .unwrap();
        if !result.status.success() {
            print_line(String::from_utf8_lossy(&result.stderr).trim());
            return None;
        }
        Some(Self {
            id: String::from_utf8_lossy(&result.stdout).trim().to_owned(),
            remove: &["network", "rm"],
        })
    }

    pub(crate) fn volume() -> Self {
        Self::new(&["volume", "create"], &["volume", "rm", "--force"])
    }

    fn new(arguments: &[&str], remove: &'static [&'static str]) -> Self {
        Self {
            id: docker(arguments),
            remove,
        }
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        let removed = Command::new("docker")
            .args(self.remove)
            .arg(&self.id)
            .output();
        if !removed.is_ok_and(|result| result.status.success()) {
            print_line(&format!("left behind: {:?} {}", self.remove, self.id));
        }
    }
}
