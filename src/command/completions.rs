//! `tollgate completions`: prints a shell completion script.

use clap::CommandFactory as _;
use clap_complete::Shell;

use super::{Exit, Failure};
use crate::{arguments::Arguments, output};

pub(super) fn run(shell: Shell) -> Result<Exit, Failure> {
    // The generator panics on a write error, such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "tollgate", &mut script);
    output::line(String::from_utf8_lossy(&script).trim_end())?;
    Ok(Exit::Done)
}
