//! Suggests a policy from logs.
//!
//! The logs are read once, and their sorted requests are visited twice. The first pass measures each client's peaks
//! under a draft policy, from which `sizing` sets the numbers. The second is a backtest of the result. Both compile the
//! text that the user gets, so the comments describe what a node would do.

mod networks;
mod sizing;
mod text;

use indicatif::ProgressBar;
use tollgate_limit::{Cost, Nanos, Policies};

use self::{networks::Networks, sizing::SuggestedLimit, text::PolicyText};
use super::{
    Backtest, Options,
    engine::Engine,
    input::{self, Ordered},
    plan::Plan,
    tally::{most_refused::MostRefused, peaks::Peaks},
};
use crate::{
    LogError,
    format::{format_duration, requests, restart_as_bar},
    sort::Sorter,
};

/// The most clients whose peaks are tracked for each limit. Beyond that, clients are sampled.
const MAX_CLIENTS: usize = 100_000;
/// With fewer clients, an ordinary one cannot be told from an outlier or a proxy.
const MIN_CLIENTS: u64 = 10;
/// With fewer clients, the suggestion has a warning.
const ADVISED_CLIENTS: u64 = 100;
/// A shorter log gets a warning. A log that is rotated daily spans a little less than a day.
const ADVISED_SPAN: Nanos = Nanos::from_millis(20 * 3_600_000);
/// The size of the sketch that finds the busiest client.
const BUSIEST_CLIENTS: usize = 32;
const PROXY_ADVICE: &str = "If that is a proxy's address, log the header that holds the client's, and pass \
                            --trusted-proxies or --client-ip-header.";

/// A suggested policy.
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub struct Suggestion {
    /// The policy file.
    pub text: String,
    /// The reasons to doubt its numbers. The file has them as comments.
    pub warnings: Vec<String>,
}

impl Suggestion {
    /// Suggests a policy named `name`. `compile` parses the text of a policy file.
    ///
    /// # Errors
    /// A log is unreadable, lacks a field or has too few clients, or `compile` fails.
    pub fn new(
        name: &str,
        options: &Options,
        compile: &dyn Fn(&str) -> Result<Policies, LogError>,
        progress: &ProgressBar,
    ) -> Result<Self, LogError> {
        let text = PolicyText::new(name, &options.logs);
        // The draft and the result read the same fields in the same order, because their first limit uses all of them.
        let backtest = |limits: &[SuggestedLimit]| {
            Backtest::new(compile(&text.render(limits, None))?, None)
                .map_err(|error| LogError::Invalid(error.to_string()))
        };
        let mut limits = sizing::drafts();
        let draft = backtest(&limits)?;
        let mut ordered = input::read(options, &draft.plans, progress)?;
        let span = ordered.last.saturating_sub(ordered.first);
        let mut survey = Survey::new(&limits);
        survey.run(draft, &mut ordered, options, progress)?;
        let mut warnings = survey.warnings(&ordered, span)?;
        sizing::set_numbers(&mut limits, &survey.peaks, survey.clients.keys());
        limits.retain(|limit| limit.suits(span));

        let Backtest { policies, plans } = backtest(&limits)?;
        let mut engine = Engine::new(policies);
        engine.as_given = options.logs.as_given;
        engine.skips_alternatives = true;
        let tallies = super::evaluate(&engine, &plans, &mut ordered, None, progress)?;
        let stats = engine.stats();
        if stats.evicted.max(stats.evicted_at_limit) > 0 {
            warnings.push(
                "The counters did not fit in memory, so refusals may be under-counted.".to_owned(),
            );
        }
        let header = text::header(&ordered.summary, &survey.clients, &warnings);
        let text = header + &text.render(&limits, tallies.first());
        Ok(Self { text, warnings })
    }
}

/// The results of the first pass. A client has the same key in all of them.
struct Survey {
    /// The clients' peaks under each limit of the draft.
    peaks: Vec<Peaks>,
    clients: Peaks,
    /// The requests of the busiest clients.
    busiest: MostRefused,
    networks: Networks,
    /// The attributes that the limits use, each with the number of requests that have it.
    attributes: [(&'static str, u64); 3],
}

impl Survey {
    fn new(limits: &[SuggestedLimit]) -> Self {
        Self {
            peaks: Vec::from_iter(
                limits
                    .iter()
                    .map(|limit| Peaks::new(limit.window, MAX_CLIENTS)),
            ),
            clients: Peaks::new(Nanos::MAX, MAX_CLIENTS),
            busiest: MostRefused::new(BUSIEST_CLIENTS),
            networks: Networks::new(),
            attributes: [("ip", 0), ("method", 0), ("path", 0)],
        }
    }

    /// Counts all requests, and leaves them in `ordered` for the second pass, since a pipe cannot be read again.
    fn run(
        &mut self,
        draft: Backtest,
        ordered: &mut Ordered,
        options: &Options,
        progress: &ProgressBar,
    ) -> Result<(), LogError> {
        restart_as_bar(progress, ordered.summary.requests);
        progress.set_message("measuring");
        let mut engine = Engine::new(draft.policies);
        engine.as_given = options.logs.as_given;
        let mut kept = Sorter::new(options.sort);
        for request in ordered.requests.by_ref() {
            let request = request.map_err(input::sort_error)?;
            for plan in &draft.plans.plans {
                self.count(
                    &engine,
                    plan,
                    request.time,
                    &Vec::from_iter(request.values()),
                );
            }
            kept.push(request).map_err(input::sort_error)?;
            progress.inc(1);
        }
        ordered.requests = kept.finish().map_err(input::sort_error)?;
        Ok(())
    }

    fn count(&mut self, engine: &Engine, plan: &Plan, now: Nanos, values: &[&str]) {
        let attributes = engine.attributes(plan, values);
        for (name, count) in &mut self.attributes {
            *count += u64::from(attributes.value(name).is_some());
        }
        // The first limit's key identifies the client, whether or not that limit matches.
        if let Some(first) = plan.limits().first()
            && let Ok(Some(client)) = first.apply(&attributes, Cost::ONE)
        {
            self.clients.count(now, client.key, 1);
            let address = first.display_key(&attributes).map(|(_, value)| value);
            self.busiest.count(client.key, address);
            self.networks
                .count(attributes.value("ip").unwrap_or_default(), client.key);
            for (limit, peaks) in plan.limits().iter().zip(&mut self.peaks) {
                if limit.matches(&attributes) {
                    peaks.count(now, client.key, 1);
                }
            }
        }
    }

    /// The reasons to doubt a suggestion from these logs. Fails if they allow none.
    fn warnings(&self, ordered: &Ordered, span: Nanos) -> Result<Vec<String>, LogError> {
        let log = &ordered.summary;
        if let Some((name, _)) = self
            .attributes
            .iter()
            .find(|(_, count)| count * 2 < log.requests)
        {
            return Err(LogError::Invalid(format!(
                "most requests in the log have no {name}. If a field holds it, pass --field {name}=FIELD. \
                 The log has these fields: {}.",
                log.fields.join(", ")
            )));
        }
        let clients = self.clients.keys();
        let busiest = self.busiest.top(1).pop().unwrap_or_default();
        let address = busiest.values.concat();
        if clients < MIN_CLIENTS {
            return Err(LogError::Invalid(format!(
                "a suggestion needs {MIN_CLIENTS} client addresses, but the log has {clients} in {}. The busiest \
                 is {address}. {PROXY_ADVICE} Otherwise the log is too short.",
                requests(log.requests)
            )));
        }
        let mut warnings = log.warnings.clone();
        if let Some(fault) = log.faults.first() {
            warnings.push(format!(
                "Unreadable lines: {}, starting with {fault}.",
                log.unreadable
            ));
        }
        if (busiest.refused - busiest.too_high_by) * 3 > log.requests {
            warnings.push(format!(
                "{address} sent over a third of the requests. {PROXY_ADVICE}"
            ));
        } else if self.networks.resemble_cdn(log.requests) {
            warnings.push(format!(
                "Most requests came from a few networks, as they do behind a CDN. One of the addresses is \
                 {address}. {PROXY_ADVICE}"
            ));
        }
        if clients < ADVISED_CLIENTS || span < ADVISED_SPAN {
            warnings.push(format!(
                "The log is too short for reliable numbers: it has {clients} clients in {}. Use at least a day, \
                 with {ADVISED_CLIENTS} clients or more.",
                format_duration(span)
            ));
        }
        Ok(warnings)
    }
}
