//! The connection flags of every command that has `--to`, and their variables.

use std::{
    ffi::OsStr,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::{Arg, ArgMatches, Error, error::ErrorKind, value_parser};

use tollgate_config::{ClientTls, ConfigError, NodeUrl, Pem};

const CA: &str = "ca-file";
const CERTIFICATE: &str = "cert-file";
const KEY: &str = "key-file";
const FLAGS: [&str; 5] = ["to", "token-file", CA, CERTIFICATE, KEY];

/// Adds the flags to each subcommand that calls a node.
pub(super) fn add_flags(command: clap::Command) -> clap::Command {
    if command.get_arguments().all(|it| it.get_id() != "to") {
        return command.mut_subcommands(add_flags);
    }
    let flag = |name: &'static str, help: &'static str| {
        let flag = Arg::new(name).long(name).value_name("FILE").help(help);
        flag.value_parser(value_parser!(PathBuf))
    };
    command
        .args([
            flag(CA, "CA certificates to trust instead of the system's"),
            flag(CERTIFICATE, "Client certificate to present"),
            flag(KEY, "Private key of the client certificate"),
        ])
        .mut_args(with_variable)
}

/// Lets `health` share an alias with the other commands.
pub(super) fn unread_token_flag() -> Arg {
    let flag = clap::arg!(--"token-file" <FILE> "Not read, because a probe needs no token");
    flag.value_parser(value_parser!(PathBuf))
}

/// Makes a variable such as `TOLLGATE_CA_FILE` the default of its flag. Unlike with clap's `env`, an empty one counts
/// as unset, and a set one conflicts with no flag.
fn with_variable(flag: Arg) -> Arg {
    let Some(name) = flag.get_long().filter(|name| FLAGS.contains(name)) else {
        return flag;
    };
    let variable = format!("TOLLGATE_{}", name.to_uppercase().replace('-', "_"));
    // A node reads this variable too, and its file may be private or removed after the start.
    let is_optional = name == "token-file";
    let is_usable = |path: &Path| path.exists() && (!path.is_file() || File::open(path).is_ok());
    let help = flag.get_help().cloned().unwrap_or_default();
    let flag = flag
        .help(format!("{help} [env: {variable}]"))
        .help_heading("Connection");
    match std::env::var_os(variable)
        .filter(|value| !value.is_empty() && (!is_optional || is_usable(value.as_ref())))
    {
        Some(value) => {
            let value: &'static OsStr = Box::leak(value.into_boxed_os_str());
            flag.default_value(value)
        }
        None => flag,
    }
}

/// Reads the files that the flags name, and checks that `--to` can use them.
pub(super) fn load(mut matches: &ArgMatches) -> Result<ClientTls, Error> {
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    let invalid = |message| Error::raw(ErrorKind::ValueValidation, message);
    if path(matches, CERTIFICATE).is_some() != path(matches, KEY).is_some() {
        return Err(invalid(format!(
            "--{CERTIFICATE} and --{KEY}, or their variables, must be given together"
        )));
    }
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
                "--{CA} and --{CERTIFICATE}, or their variables, need an https:// URL, but --to is {url}"
            )));
        }
    }
    Ok(tls)
}

fn path<'m>(matches: &'m ArgMatches, flag: &str) -> Option<&'m PathBuf> {
    matches.try_get_one(flag).ok().flatten()
}

fn read(matches: &ArgMatches) -> Result<ClientTls, ConfigError> {
    let [ca, certificate, key] = [CA, CERTIFICATE, KEY]
        .map(|flag| path(matches, flag).map(|file| Pem::read(file, format!("--{flag}"))));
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
