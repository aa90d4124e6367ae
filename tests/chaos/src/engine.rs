//! Drives Docker through its command line, and builds the image under test.
//!
//! Every resource that a test creates is removed by its id.

use std::{
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
};

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// Not the tag of a release, because the binary may be a debug build.
pub(crate) const IMAGE: &str = "tollgate:test";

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
        IS_BUILT.get_or_init(|| {
            let binary = std::env::var_os("TOLLGATE_BINARY");
            pack(
                "docker/Dockerfile",
                &binary.map_or_else(debug_build, PathBuf::from),
                IMAGE,
            );
        });
        Self { _turn: turn }
    }
}

/// The path of the program that `cargo test` builds.
fn debug_build() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("debug/tollgate")
}

/// Builds an image around an existing binary. Relative paths start at the root of the checkout.
pub(crate) fn pack(dockerfile: &str, binary: &Path, tag: &str) {
    let mut pack = Command::new(Path::new(ROOT).join("docker/pack"));
    run(pack.arg(dockerfile).arg(binary).arg(tag).current_dir(ROOT));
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
