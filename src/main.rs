//! The `tollgate` program: reads its arguments, runs one command, exits with the command's code.

use std::{env, ffi::OsString, io::Write as _, process::ExitCode};

use clap::Parser as _;
use tollgate::{arguments::Arguments, command};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments = Arguments::parse_from(env::args_os().flat_map(split_envoy_flag));
    match command::run(arguments.command) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            if !failure.is_closed_pipe() {
                // A failure to write to standard error cannot be reported.
                drop(writeln!(std::io::stderr(), "tollgate: {failure}"));
            }
            failure.exit().into()
        }
    }
}

/// `--envoy DIR` looks like an option but is a flag and a positional path, so clap rejects `--envoy=DIR`.
fn split_envoy_flag(argument: OsString) -> Vec<OsString> {
    match argument.to_str().and_then(|text| text.split_once('=')) {
        Some((flag @ "--envoy", folder)) => vec![flag.into(), folder.into()],
        _ => vec![argument],
    }
}
