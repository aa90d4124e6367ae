//! The connection flags of every command that calls a node, and their variables.

use std::{
    ffi::OsStr,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::{Arg, Args, Command, Error, error::ErrorKind};
use tollgate_config::{ClientTls, ConfigError, NodeUrl, Pem, UrlError};

pub(super) const DEFAULT_URL: &str = "http://127.0.0.1:7600";
/// The help of `--to` where the choice of the node matters.
pub(super) const ONE_NODE: &str = "URL or HOST:PORT of the node";
/// The help of `--token-file` where a lesser role than operator suffices.
pub(super) const CHECK_TOKEN: &str = "File containing a token, if the node requires one for checks";
pub(super) const READ_TOKEN: &str = "File containing a token with the role read or operator";

/// The ids of the flags that have a variable.
const FLAGS: [&str; 5] = ["to", "token_file", "ca_file", "cert_file", "key_file"];

/// The node that a command calls.
#[derive(Debug, Args)]
pub(crate) struct ConnectionArguments {
    /// URL or HOST:PORT of any node
    #[arg(long, value_name = "URL", default_value = DEFAULT_URL, value_parser = node_url)]
    pub(crate) to: NodeUrl,
    /// File containing the operator token or a named token
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsArguments,
}

#[derive(Debug, Args)]
pub(crate) struct TlsArguments {
    /// CA certificates to trust instead of the system's
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Client certificate to present
    #[arg(long, value_name = "FILE")]
    cert_file: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl TlsArguments {
    /// Reads the files that the flags name, and checks that `urls` can use them.
    pub(crate) fn load(&self, urls: &[NodeUrl]) -> Result<ClientTls, Error> {
        let invalid = |message: String| Error::raw(ErrorKind::ValueValidation, message);
        if self.cert_file.is_some() != self.key_file.is_some() {
            let message = "--cert-file and --key-file, or their variables, must be given together";
            return Err(invalid(message.to_owned()));
        }
        let tls = self.read().map_err(|error| invalid(error.to_string()))?;
        if tls == ClientTls::default() {
            return Ok(tls);
        }
        let unusable = |error| invalid(format!("cannot use --cert-file and --key-file: {error}"));
        tls.config().map_err(unusable)?;
        // The token would otherwise travel in plaintext, against the user's intent.
        if let Some(url) = urls.iter().find(|url| !url.is_https()) {
            return Err(invalid(format!(
                "--ca-file and --cert-file, or their variables, need an https:// URL, but --to is {url}"
            )));
        }
        Ok(tls)
    }

    fn read(&self) -> Result<ClientTls, ConfigError> {
        let read = |file: &Path, flag: &str| Pem::read(file, flag.to_owned());
        let mut tls = ClientTls::default();
        if let Some(ca) = &self.ca_file {
            tls.roots = Some(read(ca, "--ca-file")?.roots()?.roots);
        }
        if let (Some(certificate), Some(key)) = (&self.cert_file, &self.key_file) {
            let certificate = read(certificate, "--cert-file")?;
            let (chain, key) = certificate.identity(&read(key, "--key-file")?)?;
            tls.identity = Some((chain, Arc::new(key)));
        }
        Ok(tls)
    }
}

/// Gives variables to the connection flags of each subcommand that calls a node.
pub(super) fn add_variables(command: Command) -> Command {
    if command.get_arguments().any(|flag| flag.get_id() == "to") {
        command.mut_args(with_variable)
    } else {
        command.mut_subcommands(add_variables)
    }
}

/// Makes a variable such as `TOLLGATE_CA_FILE` the default of its flag. Unlike with clap's `env`, an empty one counts
/// as unset, and a set one conflicts with no flag.
fn with_variable(flag: Arg) -> Arg {
    let name = flag.get_id().as_str();
    if !FLAGS.contains(&name) {
        return flag;
    }
    let variable = format!("TOLLGATE_{}", name.to_uppercase());
    // A node reads this variable too, and its file may be private or removed after the start.
    let is_optional = name == "token_file";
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

/// Parses a URL, or `HOST:PORT` as plain HTTP.
pub(super) fn node_url(text: &str) -> Result<NodeUrl, UrlError> {
    let port = text.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    if matches!(port, Some(Ok(_))) && !text.contains('/') {
        return format!("http://{text}").parse();
    }
    text.parse()
}
