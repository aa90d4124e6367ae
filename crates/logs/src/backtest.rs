//! Evaluates policies against logs, in virtual time and without a cluster.
//!
//! Requests are sorted by time, and each is checked against every policy at its logged time. Memory is
//! bounded; only the sort's temporary files grow with the logs.

mod alternatives;
mod decision;
mod engine;
mod exact;
mod expectation;
mod input;
mod plan;
mod report;
mod request_class;
mod suggestion;
mod tally;

use indicatif::ProgressBar;
use tollgate_limit::Policies;

use self::{
    engine::Engine,
    expectation::Expectations,
    input::{Details, Ordered},
    plan::Plans,
    tally::PolicyTally,
};
pub use self::{
    exact::{ExactLimiter, SelectedLimit},
    suggestion::Suggestion,
};
pub use self::{plan::PlanError, report::Report};
pub use crate::sort::SortBounds;
use crate::{LogError, LogOptions, access_log::TimeFormat, format::restart_as_bar};

/// The policies that a backtest evaluates.
#[derive(Debug)]
pub struct Backtest {
    policies: Policies,
    plans: Plans,
}

/// The settings of a backtest.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The logs to read.
    pub logs: LogOptions,
    /// The time field; by default the first of the usual names.
    pub time: Option<String>,
    /// The format of the time field; detected if `None`.
    pub time_format: Option<TimeFormat>,
    /// The share of its requests, from 0 to 1, that a limit may refuse without being reported as exceeded.
    pub max_refused_share: Option<f64>,
    /// The resources for sorting the requests by time.
    pub sort: SortBounds,
    /// The field in which each row says what decision it expects.
    pub expect: Option<String>,
    /// As the middleware's option. If it is empty, every request is a failure to the limits that count those.
    pub failure_statuses: Vec<u16>,
}

impl Backtest {
    /// Selects the policy named `only`, or else every policy. Policies are evaluated independently.
    ///
    /// # Errors
    /// The policy does not exist, there is no limit, or the limits use too many attributes.
    pub fn new(policies: Policies, only: Option<&str>) -> Result<Self, PlanError> {
        let plans = Plans::new(&policies, only)?;
        Ok(Self { policies, plans })
    }

    /// Reads the logs and checks their requests in time order.
    ///
    /// # Errors
    /// A log is unreadable or does not fit the options, or the sort cannot use its temporary files.
    pub fn run(self, options: &Options, progress: &ProgressBar) -> Result<Report, LogError> {
        let Self { policies, plans } = self;
        let mut ordered = input::read(options, &plans, progress)?;
        let mut expectations = match options.expect {
            Some(_) => Some(Expectations::new(&plans.plans, &ordered.summary)?),
            None => None,
        };
        let mut engine = Engine::new(policies);
        engine.as_given = options.logs.as_given;
        engine
            .failure_statuses
            .clone_from(&options.failure_statuses);
        let tallies = evaluate(
            &engine,
            &plans,
            &mut ordered,
            expectations.as_mut(),
            progress,
        )?;
        let mut report = Report::new(
            ordered.summary,
            (&plans.plans, &tallies),
            &engine.stats(),
            options.max_refused_share,
        );
        report.note_statuses(&plans.plans, !options.failure_statuses.is_empty());
        report.expectations = expectations.map(Expectations::finish).transpose()?;
        Ok(report.with_alternatives(&engine.alternative_stats()))
    }
}

/// Checks every request against every policy, and returns the totals of each policy.
fn evaluate(
    engine: &Engine,
    plans: &Plans,
    ordered: &mut Ordered,
    mut expectations: Option<&mut Expectations>,
    progress: &ProgressBar,
) -> Result<Vec<PolicyTally>, LogError> {
    restart_as_bar(progress, ordered.summary.requests);
    progress.set_message("evaluating");
    let mut tallies = tally::new(&plans.plans, ordered.first, ordered.last);
    let mut outcomes = Vec::new();
    for request in progress.wrap_iter(&mut ordered.requests) {
        let request = request.map_err(input::sort_error)?;
        let values: Vec<&str> = request.values().collect();
        let details = Details::new(&values);
        for (plan, tally) in plans.plans.iter().zip(&mut tallies) {
            outcomes.clear();
            let checked = engine.check(plan, request.time, (&values, request.cost), &mut outcomes);
            if let Some(expectations) = &mut expectations {
                expectations.test(
                    plan,
                    &details,
                    checked.as_ref().map(|_| outcomes.as_slice()),
                )?;
            }
            match checked {
                Ok(attributes) => tally.count(plan, request.time, &attributes, &details, &outcomes),
                Err(error) => {
                    tally.observe(plan, &engine.attributes(plan, &values));
                    tally.count_fault(&error);
                }
            }
        }
    }
    Ok(tallies)
}
