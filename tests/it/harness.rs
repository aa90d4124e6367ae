//! Real clusters for tests: `tollgate dev` as a child process, killed when dropped.

mod dev;
mod node;
mod processes;
pub(crate) mod quic;
mod traffic;
mod wait;

pub(crate) use self::{
    dev::{Dev, DevNode, DevOptions, PATIENT, is_node},
    node::{Answered, Node},
    processes::{Signal, peak_resident_bytes, resident_bytes, send_signal},
    traffic::{Asked, Traffic},
    wait::{now, until},
};

use std::process::{Command, Output};

/// The program under test: `TOLLGATE_BINARY`, or else the one that Cargo built.
pub(crate) fn tollgate() -> Command {
    let binary = std::env::var_os("TOLLGATE_BINARY");
    Command::new(binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_tollgate").into()))
}

/// Runs the program to its end.
pub(crate) fn run(arguments: &[&str]) -> Output {
    tollgate().args(arguments).output().unwrap()
}

/// What a program printed.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
