//! `tollgate backtest`: evaluates a policy file against logs, in virtual time and without a cluster.
//!
//! Requests are sorted by time, and each is checked against every policy at its logged time. Memory is
//! bounded; only the sort's temporary files grow with the logs.

mod coverage;
mod engine;
mod peaks;
mod reading;
mod refused;
mod report;
mod sort;
mod tally;
mod timeline;

use std::{fs, path::Path};

use tollgate_limit::HashKey;

use self::{
    engine::{Engine, Plans},
    report::Report,
    sort::SortBounds,
};
use super::{Exit, Failure};
use crate::{arguments::BacktestArguments, config::PolicyFile, output, progress};

pub(super) fn run(arguments: &BacktestArguments) -> Result<Exit, Failure> {
    let mut report = backtest(arguments, SortBounds::default())?;
    if let Some(path) = &arguments.html {
        fs::write(path, report.page()).map_err(|error| at(path, &error))?;
    }
    let tested_nothing = arguments.max_refused_share.is_some() && report.decided_nothing();
    report.lists_fields &= !tested_nothing;
    if arguments.json {
        output::json(&report)?;
    } else {
        output::line(&report)?;
    }
    for warning in &report.attribute_warnings {
        output::note(format_args!("warning: {warning}"));
    }
    if tested_nothing {
        return Err(Failure::Usage(format!(
            "no limit decided any request, so --max-refused-share tested nothing. {}",
            report.fields_hint()
        )));
    }
    Ok(if report.exceeded.is_empty() {
        Exit::Done
    } else {
        Exit::Refused
    })
}

fn backtest(arguments: &BacktestArguments, bounds: SortBounds) -> Result<Report, Failure> {
    // The hash key does not affect decisions, and a fixed one makes reports reproducible.
    let file = PolicyFile::load(&arguments.policies, &HashKey::new([0; 16]))?;
    let plans = Plans::new(&file.policies, arguments.policy.as_deref())
        .map_err(|error| at(&arguments.policies, &error))?;
    let progress = progress::start("reading");
    let ordered = reading::read(arguments, &plans, bounds, &progress)?;
    progress::set_total(&progress, ordered.summary.requests);
    progress.set_message("evaluating");
    let mut engine = Engine::new(file.policies);
    engine.as_given = arguments.mapping.as_given;
    let mut tallies = tally::new(&plans.plans, ordered.first, ordered.last);
    let mut outcomes = Vec::new();
    for request in progress.wrap_iter(ordered.requests) {
        let request = request.map_err(reading::sort_error)?;
        let values: Vec<&str> = request.values().collect();
        for (plan, tally) in plans.plans.iter().zip(&mut tallies) {
            outcomes.clear();
            match engine.check(plan, request.time, (&values, request.cost), &mut outcomes) {
                Ok(attributes) => tally.count(plan, request.time, &attributes, &outcomes),
                Err(error) => {
                    tally.observe(plan, &engine.attributes(plan, &values));
                    tally.count_fault(&error);
                }
            }
        }
    }
    Ok(Report::new(
        ordered.summary,
        (&plans.plans, &tallies),
        &engine.stats(),
        arguments.max_refused_share,
    ))
}

/// A usage error about a file.
fn at(path: &Path, why: &impl std::fmt::Display) -> Failure {
    Failure::Usage(format!("{}: {why}", path.display()))
}

#[cfg(test)]
mod tests;
