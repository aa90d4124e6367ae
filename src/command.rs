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
mod wait;

use std::{io, process::ExitCode};

use clap_complete::Shell;
use thiserror::Error;
use tollgate_config::ConfigError;
use tollgate_logs::LogError;

use crate::{
    arguments::{Action, CertsCommand, CommandLine, KeysCommand, MembersCommand, PoliciesCommand},
    output,
};

/// The exit status of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// 0: the command succeeded, the check was admitted or the node is ready.
    Done,
    /// 1: the check was refused, a backtest failed, the node is not ready, `wait` timed out or `status` found a problem.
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
    /// An argument is invalid, and the parser should report it with the usage.
    #[error(transparent)]
    Arguments(#[from] clap::Error),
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
            Self::Arguments(_) | Self::Config(_) | Self::Usage(_) | Self::Unanswered(_) => {
                Exit::Usage
            }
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
pub fn execute(line: CommandLine) -> Result<Exit, Failure> {
    match line.action {
        Action::Dev(arguments) => on_runtime(dev::run(arguments)),
        Action::Node(arguments) => node::run(&arguments),
        Action::Keygen(arguments) => certs::keygen(&arguments),
        Action::Keys(KeysCommand::Show(arguments)) => on_runtime(keys::show(arguments)),
        Action::Keys(KeysCommand::Reset(arguments)) => on_runtime(keys::reset(arguments)),
        Action::Keys(KeysCommand::Erase(arguments)) => on_runtime(keys::erase(arguments)),
        Action::Members(MembersCommand::Forget(forget)) => on_runtime(operator::forget(forget)),
        Action::Overrides(command) => on_runtime(overrides::run(command)),
        Action::Switch(arguments) => on_runtime(operator::switch(arguments)),
        Action::Completions { shell } => completions(shell),
        Action::Check(arguments) => on_runtime(check::run(arguments)),
        Action::Replay(arguments) => on_runtime(replay::run(arguments)),
        Action::Backtest(arguments) => backtest::run(&arguments),
        Action::Bench(arguments) => on_runtime(bench::run(arguments)),
        Action::Status(arguments) => on_runtime(status::run(arguments)),
        Action::Wait(arguments) => on_runtime(wait::run(arguments)),
        Action::Top(arguments) => on_runtime(top::run(arguments)),
        Action::Health(arguments) => on_runtime(status::health(arguments)),
        Action::Certs(CertsCommand::Init(arguments)) => certs::init(&arguments),
        Action::Certs(CertsCommand::Issue(arguments)) => certs::issue(&arguments),
        Action::Policies(PoliciesCommand::Check(arguments)) => policies::check(&arguments),
        Action::Policies(PoliciesCommand::Diff(diff)) => on_runtime(policies::diff(diff)),
        Action::Policies(PoliciesCommand::Show(show)) => on_runtime(policies::show(show)),
        Action::Policies(PoliciesCommand::Suggest(arguments)) => suggest::run(&arguments),
        Action::Events(arguments) => on_runtime(events::run(arguments)),
        Action::Tap(arguments) => on_runtime(tap::run(arguments)),
        Action::Follow(arguments) => on_runtime(follow::run(arguments)),
        Action::Bans(arguments) => on_runtime(bans::run(arguments)),
        Action::Usage(arguments) => on_runtime(usage::run(arguments)),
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
