//! `--token-file` for the commands that send checks. Their argument types are released and exhaustive, so the node's URL
//! carries the value.

use std::{path::PathBuf, slice};

use clap::{Arg, ArgMatches, value_parser};

use super::Command;

const FLAG: &str = "token-file";

pub(super) fn add_flag(command: clap::Command) -> clap::Command {
    let flag = Arg::new(FLAG)
        .long(FLAG)
        .value_name("FILE")
        .value_parser(value_parser!(PathBuf))
        .help("File containing a token, if the node requires one for checks");
    command.mut_subcommands(|it| match it.get_name() {
        "check" | "replay" => it.arg(flag.clone()),
        "bench" => it.arg(flag.clone().conflicts_with("quic")),
        _ => it,
    })
}

pub(super) fn apply(matches: &ArgMatches, command: &mut Command) {
    let nodes = if let Command::Check(it) = command {
        slice::from_mut(&mut it.to)
    } else if let Command::Bench(it) = command {
        slice::from_mut(&mut it.to)
    } else if let Command::Replay(it) = command {
        it.to.as_mut_slice()
    } else {
        return;
    };
    for node in nodes {
        node.token_file = matches
            .subcommand()
            .and_then(|(_, it)| it.get_one(FLAG).cloned());
    }
}
