//! The arguments of `tollgate policies`.
//!
//! `--envoy DIR` looks like an option but is a flag and a positional path, which may come in either order.
//! Users also write `--envoy=DIR`, so the flag takes an optional value that counts as a positional argument.

use std::{ffi::OsStr, path::PathBuf};

use clap::{ArgMatches, Args, Command, Error, FromArgMatches, Subcommand, error::ErrorKind};

use super::{ConnectionArguments, SuggestArguments, details, pair};

#[derive(Debug, Subcommand)]
pub(crate) enum PoliciesCommand {
    /// Validate a policy file and show which limits apply to a request
    Check(PoliciesCheckArguments),
    Diff(PoliciesDiffArguments),
    Show(PoliciesShowArguments),
    /// Write a commented policy in shadow mode, with limits that fit an access log
    Suggest(SuggestArguments),
}

/// Say what an edit changes in each limit; exit with 1 if a quota, ban or policy would be lost
#[derive(Debug, Args)]
#[command(allow_missing_positional = true, after_help = details::POLICIES_DIFF)]
pub(crate) struct PoliciesDiffArguments {
    /// The policy file or folder before the edit [default: what the node in --to runs]
    #[arg(conflicts_with_all = ["to", "token_file"])]
    pub(crate) old: Option<PathBuf>,
    /// The policy file or folder after the edit
    pub(crate) new: PathBuf,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// Print one line of JSON instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

/// Print the limits that a running node has loaded
#[derive(Debug, Args)]
pub(crate) struct PoliciesShowArguments {
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
    /// Print the node's JSON instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

/// Arguments of `tollgate policies check`.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "command line flags")]
pub(crate) struct PoliciesCheckArguments {
    /// The policy file, or the folder of Envoy configuration.
    pub(crate) file: PathBuf,
    /// The attributes of a request, or the entries of an Envoy descriptor.
    pub(crate) attributes: Vec<(String, String)>,
    /// Whether the attributes are used without normalisation.
    pub(crate) as_given: bool,
    /// Whether `file` is a folder of Envoy configuration.
    pub(crate) envoy: bool,
    /// Whether an Envoy domain may span several files.
    pub(crate) merge_domains: bool,
    /// The Envoy domain of the descriptor.
    pub(crate) domain: Option<String>,
}

/// The command line as clap parses it. After `--envoy=DIR`, `file` holds the first attribute, so
/// [`positionals`] reassigns the values.
#[derive(Args)]
struct RawCheckArguments {
    /// The policy file or folder, or with --envoy a folder of YAML files
    #[arg(required_unless_present = "envoy")]
    file: Option<PathBuf>,
    /// The request, such as ip=192.0.2.1 'path=/a?page=2' header.x-api-key=k1
    #[arg(value_name = "NAME=VALUE", value_parser = pair)]
    attributes: Vec<(String, String)>,
    /// Use the values as /v1/check does, instead of normalising them as forward-auth does
    #[arg(long)]
    as_given: bool,
    /// Check a folder of envoyproxy/ratelimit configuration instead of a policy file
    #[arg(long, value_name = "DIR", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set)]
    envoy: Option<Vec<PathBuf>>,
    /// Allow one Envoy domain in several files
    #[arg(long, requires = "envoy")]
    merge_domains: bool,
    /// Explain which rule of this Envoy domain matches the NAME=VALUE entries
    #[arg(long, requires = "envoy")]
    domain: Option<String>,
}

impl Args for PoliciesCheckArguments {
    fn augment_args(command: Command) -> Command {
        RawCheckArguments::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        RawCheckArguments::augment_args_for_update(command)
    }
}

impl FromArgMatches for PoliciesCheckArguments {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let raw = RawCheckArguments::from_arg_matches(matches)?;
        let mut positionals = positionals(matches);
        let file = positionals.next().ok_or_else(|| {
            Error::raw(ErrorKind::MissingRequiredArgument, "--envoy needs a folder")
        })?;
        Ok(Self {
            file: file.into(),
            attributes: positionals.map(attribute).collect::<Result<_, _>>()?,
            as_given: raw.as_given,
            envoy: raw.envoy.is_some(),
            merge_domains: raw.merge_domains,
            domain: raw.domain,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The positional arguments and the value of `--envoy`, in command line order.
fn positionals(matches: &ArgMatches) -> impl Iterator<Item = &OsStr> {
    let mut values: Vec<_> = ["file", "envoy", "attributes"]
        .into_iter()
        .filter_map(|id| Some(matches.indices_of(id)?.zip(matches.get_raw(id)?)))
        .flatten()
        .collect();
    values.sort_unstable();
    values.into_iter().map(|(_, value)| value)
}

fn attribute(text: &OsStr) -> Result<(String, String), Error> {
    let parsed = text
        .to_str()
        .map_or_else(|| Err("expected UTF-8".to_owned()), pair);
    parsed.map_err(|reason| {
        let message = format!(
            "invalid value '{}' for '[NAME=VALUE]...': {reason}",
            text.display()
        );
        Error::raw(ErrorKind::ValueValidation, message)
    })
}

#[cfg(test)]
mod tests {
    use clap::{Error, Parser as _, error::ErrorKind};

    use super::PoliciesCheckArguments;
    use crate::arguments::{Action, CommandLine, PoliciesCommand};

    fn parse(line: &str) -> Result<PoliciesCheckArguments, Error> {
        let words = ["tollgate", "policies", "check"]
            .into_iter()
            .chain(line.split_whitespace());
        let Action::Policies(PoliciesCommand::Check(arguments)) =
            CommandLine::try_parse_from(words)?.action
        else {
            panic!("not `policies check`: {line}");
        };
        Ok(arguments)
    }

    #[test]
    fn the_first_positional_or_envoy_value_is_the_path() {
        for (line, envoy, file, attributes) in [
            ("p.toml", false, "p.toml", ""),
            ("p.toml a=1 b=2", false, "p.toml", "a:1 b:2"),
            ("--envoy dir", true, "dir", ""),
            ("dir --envoy", true, "dir", ""),
            ("--envoy=dir", true, "dir", ""),
            ("--envoy --as-given dir", true, "dir", ""),
            ("--envoy -- -dir", true, "-dir", ""),
            ("--envoy dir a=1 b=2", true, "dir", "a:1 b:2"),
            ("dir --envoy a=1 b=2", true, "dir", "a:1 b:2"),
            ("dir a=1 --envoy b=2", true, "dir", "a:1 b:2"),
            ("--envoy=dir a=1", true, "dir", "a:1"),
            (
                "--envoy=dir b=2 --as-given a=1=x b=",
                true,
                "dir",
                "b:2 a:1=x b:",
            ),
            ("--envoy=env=prod a=1", true, "env=prod", "a:1"),
            ("dir a=1 --envoy=b=2 c=3", true, "dir", "a:1 b:2 c:3"),
        ] {
            let parsed = parse(line).unwrap();
            let pairs = parsed.attributes.iter();
            let pairs: Vec<_> = pairs
                .map(|(name, value)| format!("{name}:{value}"))
                .collect();
            assert_eq!(parsed.envoy, envoy, "{line}");
            assert_eq!(parsed.file.to_str(), Some(file), "{line}");
            assert_eq!(pairs.join(" "), attributes, "{line}");
        }
    }

    #[test]
    fn flags_combine_with_both_forms_of_envoy() {
        for envoy in ["--envoy dir", "--envoy=dir"] {
            let plain = parse(envoy).unwrap();
            assert!(!plain.as_given && !plain.merge_domains);
            assert_eq!(plain.domain, None);
            let line = format!("--as-given --merge-domains {envoy} --domain site");
            let full = parse(&line).unwrap();
            assert!(full.as_given && full.merge_domains);
            assert_eq!(full.domain.as_deref(), Some("site"));
        }
    }

    #[test]
    fn incomplete_or_invalid_lines_are_rejected() {
        for (line, kind) in [
            ("", ErrorKind::MissingRequiredArgument),
            ("--envoy", ErrorKind::MissingRequiredArgument),
            ("p.toml --domain site", ErrorKind::MissingRequiredArgument),
            ("p.toml --merge-domains", ErrorKind::MissingRequiredArgument),
            ("--envoy=", ErrorKind::InvalidValue),
            ("--envoy=dir other", ErrorKind::ValueValidation),
            ("other --envoy=dir", ErrorKind::ValueValidation),
            ("--envoy dir other", ErrorKind::ValueValidation),
            ("--envoy=dir --envoy=a=1", ErrorKind::ArgumentConflict),
        ] {
            assert_eq!(parse(line).unwrap_err().kind(), kind, "{line}");
        }
    }
}
