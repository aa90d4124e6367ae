//! `tollgate policies suggest`: writes a policy in shadow mode from logs.

use std::path::Path;

use tollgate_config::PolicyFile;
use tollgate_limit::HashKey;
use tollgate_logs::{LogError, backtest::Suggestion};

use super::{
    Exit, Failure,
    files::{self, Readers},
};
use crate::{arguments::SuggestArguments, output};

pub(super) fn run(arguments: &SuggestArguments) -> Result<Exit, Failure> {
    files::refuse_existing(&arguments.out)?;
    let compile = |text: &str| {
        // A fixed hash key makes the sample of clients, and so the result, reproducible.
        let file = PolicyFile::parse(Path::new("suggestion"), text, &HashKey::new([0; 16]));
        file.map(|file| file.policies).map_err(|error| {
            LogError::Invalid(format!(
                "--policy or --client-ip-header is invalid: {error}"
            ))
        })
    };
    let options = arguments.options();
    let suggestion = Suggestion::new(
        &arguments.policy,
        &options,
        &compile,
        &output::spinner("reading"),
    )?;
    match &arguments.out {
        Some(path) => files::write_new(path, &suggestion.text, Readers::Anyone)?,
        None => output::line(suggestion.text.trim_end())?,
    }
    for warning in &suggestion.warnings {
        output::note(format_args!("warning: {warning}"));
    }
    Ok(Exit::Done)
}
