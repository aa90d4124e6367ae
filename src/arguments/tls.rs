//! The TLS flags of every command that has `--to`.

use std::{path::PathBuf, sync::Arc};

use clap::{Arg, ArgMatches, Error, error::ErrorKind, value_parser};

use crate::config::{ClientTls, ConfigError, NodeUrl, Pem};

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

/// Reads the files that the flags name, and checks that `--to` can use them.
pub(super) fn load(mut matches: &ArgMatches) -> Result<ClientTls, Error> {
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    let invalid = |message| Error::raw(ErrorKind::ValueValidation, message);
    let tls = read(matches).map_err(|error| invalid(error.to_string()))?;
    if tls == ClientTls::default() {
        return Ok(tls);
    }
    let unusable = |error| invalid(format!("cannot use --{CERTIFICATE} and --{KEY}: {error}"));
    tls.config().map_err(unusable)?;
    for url in matches.get_many::<NodeUrl>("to").into_iter().flatten() {
        // The token would otherwise travel in plaintext, against the user's intent.
        if !url.is_https() {
            return Err(invalid(format!(
                "--{CA} and --{CERTIFICATE} need an https:// URL, but --to is {url}"
            )));
        }
    }
    Ok(tls)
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
        let (chain, key) = certificate?.identity(&key?)?;
        tls.identity = Some((chain, Arc::new(key)));
    }
    Ok(tls)
}
