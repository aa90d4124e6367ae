//! The TLS flags of every command that has `--to`.
//!
//! The commands' structs are released and exhaustive, so the settings travel in their [`NodeUrl`]s.

use std::{path::PathBuf, slice, sync::Arc};

use clap::{Arg, ArgMatches, Error, error::ErrorKind, value_parser};

use super::{Command, KeysCommand, MembersCommand, OverridesCommand};
use crate::{
    config::{ClientTls, ConfigError, Pem},
    http_client::NodeUrl,
};

const CA: &str = "ca-file";
const CERTIFICATE: &str = "cert-file";
const KEY: &str = "key-file";

/// Adds the flags to each subcommand that calls a node.
pub(super) fn add_flags(command: clap::Command) -> clap::Command {
    if command.get_arguments().all(|it| it.get_id() != "to") {
        return command.mut_subcommands(add_flags);
    }
    let flag = |name: &'static str, help: &'static str| {
        let flag = Arg::new(name).long(name).value_name("FILE").help(help);
        flag.value_parser(value_parser!(PathBuf))
            .help_heading("TLS")
    };
    command.args([
        flag(CA, "CA certificates to trust instead of the system's"),
        flag(CERTIFICATE, "Client certificate to present").requires(KEY),
        flag(KEY, "Private key of the client certificate").requires(CERTIFICATE),
    ])
}

/// Reads the files that the flags name, and attaches them to the command's URLs.
pub(super) fn apply(mut matches: &ArgMatches, urls: &mut [NodeUrl]) -> Result<(), Error> {
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    let invalid = |message| Error::raw(ErrorKind::ValueValidation, message);
    let tls = Arc::new(read(matches).map_err(|error| invalid(error.to_string()))?);
    if *tls == ClientTls::default() {
        return Ok(());
    }
    let unusable = |error| invalid(format!("cannot use --{CERTIFICATE} and --{KEY}: {error}"));
    tls.config().map_err(unusable)?;
    for url in urls {
        // The token would otherwise travel in plaintext, against the user's intent.
        if !url.is_https() {
            return Err(invalid(format!(
                "--{CA} and --{CERTIFICATE} need an https:// URL, but --to is {url}"
            )));
        }
        url.tls = Arc::clone(&tls);
    }
    Ok(())
}

fn read(matches: &ArgMatches) -> Result<ClientTls, ConfigError> {
    let [ca, certificate, key] = [CA, CERTIFICATE, KEY].map(|flag| {
        let file = matches.try_get_one::<PathBuf>(flag).ok().flatten();
        file.map(|file| Pem::read(file, format!("--{flag}")))
    });
    let mut tls = ClientTls::default();
    if let Some(ca) = ca {
        tls.roots = Some(ca?.roots()?.roots);
    }
    if let Some((certificate, key)) = certificate.zip(key) {
        tls.identity = Some((certificate?.chain()?, key?.key()?));
    }
    Ok(tls)
}

pub(super) fn urls(command: &mut Command) -> &mut [NodeUrl] {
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
