//! `tollgate node`: gives a node its arguments, signals, allocator and log. `tollgate-server` assembles it.

mod process;

use tollgate_config::NodeSettings;
use tollgate_server::{Preflight, Runtimes, StartError, Startup};

use super::{
    Exit, Failure,
    signals::{ReloadSignal, StopSignal},
};
use crate::{arguments::NodeArguments, log::Log, output};

pub(super) fn run(arguments: &NodeArguments) -> Result<Exit, Failure> {
    let settings = NodeSettings::from_overrides(&arguments.overrides().or_variables()?)?;
    let log = Log::start(&settings.log)?;
    if arguments.check {
        return check(settings);
    }
    process::raise_open_file_limit();
    let runtimes = Runtimes::new(settings.workers)?;
    let startup = Startup::new(settings)?;
    let exit = runtimes.block_on(async {
        let mut stop = StopSignal::new(arguments.until_stdin_ends)?;
        let reload = ReloadSignal::new()?;
        let queue = log.queue();
        let node = startup
            .start(runtimes.workers(), Box::new(move || queue.dropped()))
            .await?;
        tollgate_node::spawn_boxed(reload.run(node.reloader()));
        tollgate_node::spawn_boxed(process::release_unused_memory(runtimes.workers().clone()));
        node.serve_until(stop.received()).await?;
        Ok(Exit::Done)
    });
    // Do not wait for tasks that outlived the shutdown timeouts.
    runtimes.shut_down(std::time::Duration::ZERO);
    exit
}

/// Exits as a start would for the first problem.
fn check(settings: NodeSettings) -> Result<Exit, Failure> {
    let preflight = Preflight::new(settings);
    let problems = Vec::from_iter(preflight.problems.into_iter().map(Failure::from));
    for problem in &problems {
        output::note(format_args!("tollgate: {problem}"));
    }
    for step in &preflight.upgrade_steps {
        output::line(format_args!("upgrade from 0.11.0: {step}"))?;
    }
    if problems.is_empty() {
        output::line("the node can start with these files")?;
    }
    Ok(problems.first().map_or(Exit::Done, Failure::exit))
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Config(error) => error.into(),
            StartError::Invalid(message) => Self::Usage(message),
            StartError::NoSecret | StartError::Bind { .. } | StartError::System(_) | _ => {
                Self::Runtime(error.to_string())
            }
        }
    }
}
