//! The subcommands. Each takes its parsed arguments and returns an exit status.

mod api_bodies;
mod backtest;
mod bans;
mod bench;
mod billing_guard;
mod certs;
mod check;
mod dev;
mod events;
mod files;
mod follow;
mod keys;
mod node;
mod operator;
mod overrides;
mod policies;
mod replay;
mod signals;
mod status;
mod suggest;
mod tap;
mod top;
mod usage;

use std::{io, process::ExitCode};

use clap_complete::Shell;
use thiserror::Error;
use tollgate_config::ConfigError;
use tollgate_logs::LogError;

use crate::{
    arguments::{Action, CertsCommand, CommandLine, PoliciesAction},
    output,
};

/// The exit status of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// 0: the command succeeded, the check was admitted or the node is ready.
    Done,
    /// 1: the check was refused, a backtest failed, the node is not ready or `status` found a problem.
    Refused,
    /// 2: the arguments or the configuration are invalid, or a check got no decision.
    Usage,
    /// 3: a valid command failed.
    Runtime,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(match exit {
            Exit::Done => 0,
            Exit::Refused => 1,
            Exit::Usage => 2,
            Exit::Runtime => 3,
        })
    }
}

/// Why a command failed.
#[derive(Debug, Error)]
pub enum Failure {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The arguments, or the files that they name, are invalid.
    #[error("{0}")]
    Usage(String),
    /// A check got no decision. It may still have been counted.
    #[error("{0}")]
    Unanswered(String),
    /// A valid command failed because of the system, a node or a bug.
    #[error("{0}")]
    Runtime(String),
    /// An I/O operation failed, usually a write to standard output.
    #[error("cannot write output: {0}")]
    Output(#[from] io::Error),
}

impl Failure {
    /// The exit status for this failure.
    #[must_use]
    pub const fn exit(&self) -> Exit {
        match self {
            Self::Config(_) | Self::Usage(_) | Self::Unanswered(_) => Exit::Usage,
            Self::Runtime(_) | Self::Output(_) => Exit::Runtime,
        }
    }

    /// Whether the reader closed standard output early, as `head` does. This needs no error message.
    #[must_use]
    pub fn is_closed_pipe(&self) -> bool {
        matches!(self, Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }
}

impl From<LogError> for Failure {
    fn from(error: LogError) -> Self {
        if matches!(error, LogError::Invalid(_)) {
            Self::Usage(error.to_string())
        } else {
            Self::Runtime(error.to_string())
        }
    }
}

/// Runs one command.
pub fn execute(CommandLine { action, tls }: CommandLine) -> Result<Exit, Failure> {
    match action {
        Action::Dev(arguments) => on_runtime(dev::run(arguments)),
        Action::Node(arguments) => node::run(&arguments),
        Action::Keygen(arguments) => certs::keygen(&arguments),
        Action::Keys(command) => on_runtime(keys::run(command, &tls)),
        Action::Members(command) => on_runtime(operator::members(command, &tls)),
        Action::Overrides(command) => on_runtime(overrides::run(command, &tls)),
        Action::Switch(arguments) => on_runtime(operator::switch(arguments, &tls)),
        Action::Completions { shell } => completions(shell),
        Action::Check(arguments) => on_runtime(check::run(arguments, &tls)),
        Action::Replay(arguments) => on_runtime(replay::run(arguments, &tls)),
        Action::Backtest(arguments) => backtest::run(&arguments),
        Action::Bench(arguments) => on_runtime(bench::run(arguments, &tls)),
        Action::Status(arguments) => on_runtime(status::run(arguments, &tls)),
        Action::Top(arguments) => on_runtime(top::run(arguments, &tls)),
        Action::Health(arguments) => on_runtime(status::health(arguments, &tls)),
        Action::Certs(CertsCommand::Init(arguments)) => certs::init(&arguments),
        Action::Certs(CertsCommand::Issue(arguments)) => certs::issue(&arguments),
        Action::Policies(PoliciesAction::Check(arguments)) => policies::check(&arguments),
        Action::Policies(PoliciesAction::Diff(diff)) => on_runtime(policies::diff(diff, &tls)),
        Action::Policies(PoliciesAction::Show(show)) => on_runtime(policies::show(show, &tls)),
        Action::Policies(PoliciesAction::Suggest(arguments)) => suggest::run(&arguments),
        Action::Events(arguments) => on_runtime(events::run(arguments, &tls)),
        Action::Tap(arguments) => on_runtime(tap::run(arguments, &tls)),
        Action::Follow(arguments) => on_runtime(follow::run(arguments, &tls)),
        Action::Bans(arguments) => on_runtime(bans::run(arguments, &tls)),
        Action::Usage(arguments) => usage::run(&arguments),
    }
}

/// Runs an I/O-bound command on a single-threaded runtime.
fn on_runtime(work: impl Future<Output = Result<Exit, Failure>>) -> Result<Exit, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|error| Failure::Runtime(format!("cannot start: {error}")))?;
    runtime.block_on(work)
}

/// `tollgate completions`: prints a shell completion script.
fn completions(shell: Shell) -> Result<Exit, Failure> {
    // The generator panics on a write error, such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut CommandLine::parser(), "tollgate", &mut script);
    output::line(String::from_utf8_lossy(&script).trim_end())?;
    Ok(Exit::Done)
}
