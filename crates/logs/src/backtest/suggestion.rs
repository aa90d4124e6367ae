//! Suggests a policy from logs.
//!
//! The logs are read once, and their sorted requests are visited three times. The first pass classifies the clients.
//! The second measures their peaks under a draft policy, from which `sizing` sets the numbers. The third is a backtest
//! of the result. All compile the text that the user gets, so the comments describe what a node would do.

mod budgets;
mod census;
mod networks;
mod probes;
mod sizing;
mod text;

use indicatif::ProgressBar;
use tollgate_limit::{Attributes, Cost, Nanos, Policies};

use self::{
    budgets::{Crawlers, Swarm, Volume},
    census::{Census, Role, Visit},
    networks::Networks,
    probes::Probes,
    text::PolicyText,
};
use super::{
    Backtest, Options,
    engine::Engine,
    input::{self, Details, Ordered},
    plan::{Plan, Plans},
    request_class::RequestClass,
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
/// Makes the draft read `User-Agent`. It must come last, because the result may not read that field.
const READ_USER_AGENT: &str =
    "name = 'agents'\nkey = ['header.user-agent']\nlimit = 1\nwindow = '1m'\n";
const PROXY_ADVICE: &str = "If that is a proxy's address, log the header that holds the client's, and pass \
                            --trusted-proxies or --client-ip-header.";

/// A suggested policy.
#[derive(Debug)]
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
        let backtest = |text: &str| {
            let Backtest { policies, plans } = Backtest::new(compile(text)?, None)
                .map_err(|error| LogError::Invalid(error.to_string()))?;
            let mut engine = Engine::new(policies);
            engine.as_given = options.logs.as_given;
            engine.skips_alternatives = true;
            Ok::<_, LogError>((engine, plans))
        };
        let mut limits = sizing::drafts();
        let (engine, plans) =
            backtest(&(text.render(&limits, &[], None) + &text.table(READ_USER_AGENT)))?;
        let mut ordered = input::read(options, &plans, progress)?;
        let log = Volume {
            requests: ordered.summary.requests,
            span: ordered.last.saturating_sub(ordered.first),
        };
        let draft = Draft {
            engine,
            plans,
            classes: limits.iter().map(|limit| limit.class).collect(),
            options,
            progress,
        };
        let mut survey = Survey::new();
        draft.pass(&mut ordered, |plan, now, attributes, visit| {
            survey.count(plan, now, attributes, visit);
        })?;
        let mut warnings = survey.warnings(&ordered, log.span)?;
        let mut budgets = Vec::from_iter(survey.crawlers.budget(log));
        survey.census.separates_crawlers = !budgets.is_empty();

        sizing::set_statuses(&mut limits, &survey.census);

        let swarming = survey.census.clients(Role::Swarming);
        let mut swarm = Swarm::of(swarming);
        draft.pass(&mut ordered, |_, now, _, visit| {
            let role = survey.census.role(visit.client);
            for limit in &mut limits {
                limit.count(now, visit, role);
            }
            if let Some(swarm) = &mut swarm {
                swarm.count(visit, role);
            }
        })?;
        sizing::set_numbers(&mut limits, &survey.census, log.span);
        warnings.extend(
            limits
                .iter()
                .filter_map(|limit| limit.warning(&survey.census)),
        );
        if let Some((warning, budget)) = swarm.and_then(|swarm| swarm.advice(swarming, log)) {
            warnings.push(warning);
            budgets.extend(budget);
        }

        let probes = survey.probes.render(&text);
        let (engine, plans) = backtest(&(text.render(&limits, &budgets, None) + &probes))?;
        let tallies = super::evaluate(&engine, &plans, &mut ordered, None, progress)?;
        let stats = engine.stats();
        if stats.evicted.max(stats.evicted_at_limit) > 0 {
            warnings.push(
                "The counters did not fit in memory, so refusals may be under-counted.".to_owned(),
            );
        }
        let header = text::header(&ordered.summary, &survey.clients, &survey.census, &warnings);
        let text = header + &text.render(&limits, &budgets, tallies.first()) + &probes;
        Ok(Self { text, warnings })
    }
}

/// Reads requests under the draft policy.
struct Draft<'a> {
    engine: Engine,
    plans: Plans,
    /// The class of each limit.
    classes: Vec<RequestClass>,
    options: &'a Options,
    progress: &'a ProgressBar,
}

impl Draft<'_> {
    /// Counts each request that has a client, and leaves all in `ordered`, since a pipe cannot be read again.
    fn pass(
        &self,
        ordered: &mut Ordered,
        mut count: impl FnMut(&Plan, Nanos, &Attributes<'_>, &Visit<'_>),
    ) -> Result<(), LogError> {
        restart_as_bar(self.progress, ordered.summary.requests);
        self.progress.set_message("measuring");
        let mut kept = Sorter::new(self.options.sort);
        for request in self.progress.wrap_iter(&mut ordered.requests) {
            let request = request.map_err(input::sort_error)?;
            for plan in &self.plans.plans {
                let values = Vec::from_iter(request.values());
                let attributes = self.engine.attributes(plan, &values);
                // The first limit's key identifies the client, whether or not that limit matches.
                if let Some(first) = plan.limits().first()
                    && let Ok(Some(client)) = first.apply(&attributes, Cost::ONE)
                {
                    let value = |name| attributes.value(name).unwrap_or_default();
                    let status = Details::new(&values).status;
                    let limits = plan.limits().iter().zip(&self.classes);
                    let matching = limits.filter(|(limit, class)| match class {
                        RequestClass::Missing => limit.counts_status(404, &attributes),
                        RequestClass::Static
                        | RequestClass::Page
                        | RequestClass::Write
                        | RequestClass::Login => limit.matches(&attributes),
                    });
                    let visit = Visit {
                        client: client.key,
                        address: value("ip"),
                        path: value("path"),
                        status,
                        user_agent: value("header.user-agent"),
                        classes: &Vec::from_iter(matching.map(|(_, class)| *class)),
                    };
                    count(plan, request.time, &attributes, &visit);
                }
            }
            kept.push(request).map_err(input::sort_error)?;
        }
        ordered.requests = kept.finish().map_err(input::sort_error)?;
        Ok(())
    }
}

/// The results of the first pass. A client has the same key in all of them.
struct Survey {
    census: Census,
    crawlers: Crawlers,
    /// The missing pages that search engines and other wanted robots asked for.
    dead_links: u64,
    clients: Peaks,
    /// The requests of the busiest clients.
    busiest: MostRefused,
    networks: Networks,
    probes: Probes,
    /// The attributes that the limits use, each with the number of requests that have it.
    attributes: [(&'static str, u64); 3],
}

impl Survey {
    fn new() -> Self {
        Self {
            census: Census::default(),
            crawlers: Crawlers::default(),
            dead_links: 0,
            clients: Peaks::new(Nanos::MAX, MAX_CLIENTS),
            busiest: MostRefused::new(BUSIEST_CLIENTS),
            networks: Networks::new(),
            probes: Probes::default(),
            attributes: [("ip", 0), ("method", 0), ("path", 0)],
        }
    }

    fn count(&mut self, plan: &Plan, now: Nanos, attributes: &Attributes<'_>, visit: &Visit<'_>) {
        for (name, count) in &mut self.attributes {
            *count += u64::from(attributes.value(name).is_some());
        }
        self.clients.count(now, visit.client, 1);
        let first = plan.limits().iter().take(1);
        let address = first.flat_map(|limit| limit.display_key(attributes));
        self.busiest
            .count(visit.client, address.map(|(_, value)| value));
        self.networks.count(visit.address, visit.client);
        self.probes.count(visit);
        let is_missing = visit.status == "404" && visit.classes.contains(&RequestClass::Missing);
        self.dead_links += u64::from(is_missing && budgets::is_spared(visit.user_agent));
        self.census.count(visit, self.crawlers.count(visit));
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
                "{address} sent over a third of the requests. {PROXY_ADVICE} If it is your office, exempt it."
            ));
        } else if self.networks.resemble_cdn(log.requests) {
            warnings.push(format!(
                "Most requests came from a few networks, as they do behind a CDN. One of the addresses is \
                 {address}. {PROXY_ADVICE}"
            ));
        }
        if self.dead_links >= u64::from(census::MIN_REQUESTS) {
            warnings.push(format!(
                "Clients that name themselves as search engines or monitors asked for {} missing pages. Exempt their \
                 published networks before you ban scanners.",
                self.dead_links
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
