//! Starts the processes of all tests: a [`Dev`] cluster, a single node on a [`Host`], or any other [`Process`].

mod dev;
pub(crate) mod host;
mod load;
mod node;
mod ports;
mod processes;
pub(crate) mod quic;
mod wait;
mod workers;

pub(crate) use self::{
    dev::{Dev, DevNode, DevOptions, PATIENT, is_node},
    host::Host,
    load::{Load, Sent, Totals},
    node::{Answered, Node},
    ports::Ports,
    processes::{Process, Signal, peak_resident_bytes, private_bytes, resident_bytes, send_signal},
    wait::{hold, now, until},
    workers::Workers,
};

use std::{
    ffi::OsString,
    path::Path,
    process::{Command, Output},
};

/// The program under test: `TOLLGATE_BINARY`, or else the one that Cargo built.
pub(crate) fn tollgate() -> Command {
    let binary = std::env::var_os("TOLLGATE_BINARY");
    Command::new(binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_tollgate").into()))
}

/// The binary of an earlier release, from `TOLLGATE_PREVIOUS`.
pub(crate) fn previous_release() -> OsString {
    std::env::var_os("TOLLGATE_PREVIOUS")
        .expect("set TOLLGATE_PREVIOUS to the binary of the previous release")
}

/// Runs the program to its end.
pub(crate) fn run(arguments: &[&str]) -> Output {
    tollgate().args(arguments).output().unwrap()
}

/// Runs the program in `folder`, with arguments that are separated by spaces.
pub(crate) fn run_in(folder: &Path, arguments: &str) -> Output {
    tollgate()
        .args(arguments.split_whitespace())
        .current_dir(folder)
        .output()
        .unwrap()
}

/// Asserts that [`run_in`] exits with `code` and prints `words`. Returns all that it printed.
#[track_caller]
pub(crate) fn assert_exit(folder: &Path, arguments: &str, code: i32, words: &str) -> String {
    let output = run_in(folder, arguments);
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{arguments}: {printed}");
    assert!(printed.contains(words), "{arguments}: {printed}");
    printed
}

/// Copies a running node's folder. As the manual says, it repeats that if a file disappears meanwhile.
pub(crate) fn copy_live_folder(from: &Path, to: &Path) {
    until("a complete copy", host::PATIENCE, || {
        drop(std::fs::remove_dir_all(to));
        let copied = Command::new("cp").arg("-a").args([from, to]).status();
        copied.unwrap().success().then_some(())
    });
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
