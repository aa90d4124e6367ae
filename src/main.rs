//! The `tollgate` program: reads its arguments, runs one command, exits with the command's code.

use std::{io::Write as _, process::ExitCode};

use clap::{
    FromArgMatches as _,
    error::{ContextKind, ContextValue, ErrorKind},
};
use tollgate::{
    arguments::CommandLine,
    command::{self, Failure},
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// What a shell reports for a program that SIGPIPE has ended. The command did not finish, so 0 could hide a failure.
const CLOSED_PIPE: u8 = 141;

fn main() -> ExitCode {
    let mut parser = CommandLine::parser();
    let matches = parser.try_get_matches_from_mut(std::env::args_os());
    let matches = matches.unwrap_or_else(|error| with_subcommands(error).exit());
    let line = CommandLine::from_arg_matches(&matches).map_err(Failure::from);
    match line.and_then(command::execute) {
        Ok(exit) => exit.into(),
        Err(Failure::Arguments(error)) => error.format(&mut parser).exit(),
        Err(failure) if failure.is_closed_pipe() => ExitCode::from(CLOSED_PIPE),
        Err(failure) => {
            // A failure to write to standard error cannot be reported.
            drop(writeln!(std::io::stderr(), "tollgate: {failure}"));
            failure.exit().into()
        }
    }
}

/// Adds the valid names to the error for an unknown subcommand.
fn with_subcommands(mut error: clap::Error) -> clap::Error {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    let root = CommandLine::parser();
    let group = std::env::args_os().nth(1);
    let group = group.and_then(|name| root.find_subcommand(name));
    let group = group.unwrap_or(&root);
    let names: Vec<_> = group
        .get_subcommands()
        .map(clap::Command::get_name)
        .collect();
    let mut tips = vec![format!("the subcommands are: {}", names.join(", ")).into()];
    if group.get_name() == "keys" {
        tips.push(
            "keys are stored as hashes and cannot be listed; `tollgate top` shows the busiest"
                .into(),
        );
    }
    if group.get_name() == "members" {
        tips.push("`tollgate status` lists the members".into());
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    error
}
