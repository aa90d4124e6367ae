//! The `tollgate` program: reads its arguments, runs one command, exits with the command's code.

use std::{io::Write as _, process::ExitCode};

use clap::Parser as _;
use tollgate::{arguments::Arguments, command};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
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
