//! The released form of the command line, which cannot gain subcommands or flags. It converts to a `CommandLine`.
//!
//! In 0.4.0, `command::run(Arguments::parse().command)` honours the TLS flags and a check's `--token-file`. [`Command`] has
//! no fields for them, so this module keeps them in its URLs between those two calls. The program does not use it.

use std::{mem, slice};

use super::*;

/// The command line of `tollgate`.
#[derive(Debug)]
pub struct Arguments {
    /// The subcommand to run.
    pub command: Command,
}

impl Parser for Arguments {}

impl CommandFactory for Arguments {
    fn command() -> clap::Command {
        Self::augment_args(clap::Command::new("tollgate"))
    }

    fn command_for_update() -> clap::Command {
        Self::command()
    }
}

impl Args for Arguments {
    fn augment_args(command: clap::Command) -> clap::Command {
        connection::add_flags(CommandLine::augment_args(command))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Arguments {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let policies = matches.subcommand_matches("policies");
        let mut command = match policies.and_then(|it| it.subcommand_matches("show")) {
            Some(show) => Command::PoliciesShow(PoliciesShowArguments::from_arg_matches(show)?),
            None => Command::from_arg_matches(matches)?,
        };
        let tls = connection::load(matches)?;
        let flags = matches.subcommand().map(|(_, flags)| flags);
        let token = flags.and_then(|flags| flags.try_get_one("token-file").ok()?);
        for url in urls(&mut command) {
            *url.compat = (tls.clone(), token.cloned());
        }
        Ok(Self { command })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The subcommand to run.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a local cluster for development
    Dev(DevArguments),
    /// Run one node
    Node(NodeArguments),
    /// Print a new cluster secret
    Keygen(KeygenArguments),
    /// Send one check; exit with 0 if admitted, 1 if refused, 2 on error
    Check(CheckArguments),
    /// Send logged requests to a running cluster and report what it refuses
    Replay(ReplayArguments),
    /// Evaluate a policy file against logs, without a cluster, and suggest limits
    Backtest(BacktestArguments),
    /// Show the cluster's members and warnings
    Status(StatusArguments),
    /// Show live cluster traffic and the busiest keys
    Top(TopArguments),
    /// Show a customer's usage, or reset a counter
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Raise, lower or block one customer on all nodes
    #[command(subcommand)]
    Overrides(OverridesCommand),
    /// Show or set the cluster's kill and shadow switches
    Switch(SwitchArguments),
    /// Manage the cluster's membership
    #[command(subcommand)]
    Members(MembersCommand),
    /// Probe a node; exit with 0 if it is ready, 1 otherwise
    Health(HealthArguments),
    /// Load-test a running cluster and report throughput and latency
    Bench(BenchArguments),
    /// Create a cluster's CA and issue certificates
    #[command(subcommand)]
    Certs(CertsCommand),
    /// Validate a policy file, or show a node's policies
    #[command(subcommand)]
    Policies(PoliciesCommand),
    /// `tollgate policies show`.
    #[command(skip)]
    PoliciesShow(PoliciesShowArguments),
    /// Print a shell completion script
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
}

/// Validate and inspect policy files.
#[derive(Debug, Subcommand)]
pub enum PoliciesCommand {
    /// Validate a policy file and show which limits apply to a request
    Check(PoliciesCheckArguments),
}

impl From<Command> for CommandLine {
    fn from(mut command: Command) -> Self {
        let url = urls(&mut command).first_mut();
        let (tls, token) = url.map_or_else(Default::default, |url| mem::take(&mut *url.compat));
        let options = StatusOptions::default();
        let action = match command {
            Command::Dev(arguments) => Action::Dev(arguments),
            Command::Node(arguments) => Action::Node(arguments),
            Command::Keygen(arguments) => Action::Keygen(arguments),
            Command::Backtest(arguments) => Action::Backtest {
                arguments,
                options: BacktestOptions::default(),
            },
            Command::Top(arguments) => Action::Top {
                arguments,
                options: TopOptions::default(),
            },
            Command::Switch(arguments) => Action::Switch(arguments),
            Command::Health(arguments) => Action::Health {
                arguments,
                json: false,
            },
            Command::Keys(command) => Action::Keys(command),
            Command::Overrides(command) => Action::Overrides(command),
            Command::Members(command) => Action::Members(command),
            Command::Certs(command) => Action::Certs(command),
            Command::Check(arguments) => Action::Check {
                arguments,
                token,
                json: false,
            },
            Command::Replay(arguments) => Action::Replay { arguments, token },
            Command::Bench(arguments) => Action::Bench {
                options: VerdictOptions::default(),
                arguments,
                token,
            },
            Command::Status(arguments) => Action::Status { arguments, options },
            Command::Policies(PoliciesCommand::Check(check)) => {
                Action::Policies(PoliciesAction::Check(check))
            }
            Command::PoliciesShow(show) => Action::Policies(PoliciesAction::Show(show)),
            Command::Completions { shell } => Action::Completions { shell },
        };
        Self { action, tls }
    }
}

fn urls(command: &mut Command) -> &mut [NodeUrl] {
    use OverridesCommand as Overrides;
    slice::from_mut(match command {
        Command::Replay(it) => return &mut it.to,
        Command::Check(it) => &mut it.to,
        Command::Status(it) => &mut it.to,
        Command::Top(it) => &mut it.to,
        Command::Health(it) => &mut it.to,
        Command::Bench(it) => &mut it.to,
        Command::Switch(it) => &mut it.target.to,
        Command::PoliciesShow(it) => &mut it.target.to,
        Command::Members(MembersCommand::Forget { target, .. }) => &mut target.to,
        Command::Keys(KeysCommand::Show { key, .. } | KeysCommand::Reset(key)) => {
            &mut key.target.to
        }
        Command::Overrides(command) => match command {
            Overrides::Set { options, .. } | Overrides::Block { options, .. } => {
                &mut options.target.to
            }
            Overrides::Unblock(it) | Overrides::RemoveSelected { arguments: it, .. } => {
                &mut it.target.to
            }
            Overrides::ImportFile(it) => &mut it.target.to,
            Overrides::List { target, .. }
            | Overrides::Remove { target, .. }
            | Overrides::Export { target }
            | Overrides::Import { target, .. } => &mut target.to,
        },
        Command::Dev(_)
        | Command::Node(_)
        | Command::Keygen(_)
        | Command::Backtest(_)
        | Command::Certs(_)
        | Command::Policies(_)
        | Command::Completions { .. } => return &mut [],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_parser_gives_the_same_commands() {
        for line in [
            "check --token-file t ip=a",
            "bench --token-file t",
            "replay --log a b --token-file t",
            "status --token-file t",
            "policies check p.toml",
            "policies show --json",
            "keys show ip=a",
            "node --zone a",
        ] {
            let words = ["tollgate"].into_iter().chain(line.split(' '));
            let matches = Arguments::command().try_get_matches_from(words).unwrap();
            let released = Arguments::from_arg_matches(&matches).unwrap().command;
            assert_eq!(
                format!("{:?}", CommandLine::from(released)),
                format!("{:?}", CommandLine::from_matches(&matches).unwrap()),
            );
        }
    }
}
