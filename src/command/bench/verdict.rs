//! `tollgate bench --verdict`: sends a steady load while the user causes a fault, and then judges
//! the cluster's counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, iter,
    path::Path,
    sync::Arc,
    time::Duration,
};

use rand::{
    RngExt as _, SeedableRng as _,
    rngs::{StdRng, SysRng},
};
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{sleep, sleep_until},
};
use tollgate_api::ClusterWarnings;
use tollgate_config::ClientTls;
use tollgate_limit::{Nanos, Policy};
use tollgate_logs::format::{Table, printable};
use tollgate_node::{Clock as _, TokioClock};

use super::{
    clients::{Client, Inventor},
    failover::{AttemptError, Nodes, Response},
    judge::{Judge, LimitVerdict, Run},
    timeline::{HEADER, Second},
};
use crate::{
    arguments::BenchArguments,
    command::{Exit, Failure, policies, status::fetch_warnings},
    http_client::{CALL_TIMEOUT, Connection, Pool},
    output,
};

const DEFAULT_RATE: u32 = 200;
const MAX_CLIENTS: u16 = 10_000;
/// Each check is remembered until the end.
const MAX_CHECKS: u64 = 500_000;
/// Each takes a file descriptor. Further checks wait, and their delay counts as response time.
const MAX_IN_FLIGHT: usize = 512;
/// A cluster that has just started has this many pauses of half a second to become healthy.
const HEALTH_POLLS: u32 = 20;
const SECOND: u64 = 1_000_000_000;
const SWITCHED: &str =
    "the bypass, the shadow switch or an override decided checks; see `tollgate status`";
const NOT_JOINED: &str =
    "the nodes may not have joined one cluster, so compare `tollgate status` on each";
const OVER_COUNTED: &str =
    "their counters are too high, or an override or a reload has lowered the limit";

pub(super) async fn run(
    arguments: &BenchArguments,
    policies: &Path,
    token: Option<String>,
    tls: &ClientTls,
) -> Result<Exit, Failure> {
    let (options, file) = (&arguments.verdict, policies::load(policies)?);
    let policy = file.policies.policy(&arguments.policy).ok_or_else(|| {
        let names = BTreeSet::from_iter(file.policies.iter().map(|(name, _)| name));
        let (name, names) = (&arguments.policy, Vec::from_iter(names).join(", "));
        Failure::Usage(format!(
            "unknown policy {name:?}; select one with --policy: {names}"
        ))
    })?;
    let clock = TokioClock::system();
    let mut random =
        StdRng::try_from_rng(&mut SysRng).map_err(|error| Failure::Runtime(error.to_string()))?;
    let inventor = Inventor {
        policy,
        options,
        run: random.random(),
    };
    let unjudged = inventor.vet()?;
    let rate = u64::from(arguments.rate.unwrap_or(DEFAULT_RATE));
    let checks = rate * u64::from(arguments.seconds);
    if checks > MAX_CHECKS {
        return Err(Failure::Usage(format!(
            "--rate times --seconds must be at most {MAX_CHECKS}"
        )));
    }
    let offsets = (0..checks).map(move |number| Nanos::new(number * SECOND / rate));
    let times = offsets.clone().map(|offset| unix(&clock, offset));
    let count = client_count(arguments.clients, &inventor, times)?;
    let urls = arguments.to.iter();
    let pools: Result<_, _> = urls
        .clone()
        .map(|url| Pool::new(url.clone(), tls))
        .collect();
    let pools = pools.map_err(|error| Failure::Usage(error.to_string()))?;
    let load = Load {
        nodes: Arc::new(Nodes::new(pools, token.clone(), clock.clone())),
        clients: inventor.clients(count.unwrap_or(1))?,
        arguments,
        clock,
    };
    let mut obstacle = match count {
        Some(_) => load.wait_until_healthy().await?,
        None => Some(load.too_small()),
    };
    // The guards have seen only the file.
    if obstacle.is_none() && !(options.allow_shared && options.allow_billed) {
        let nodes = urls.map(|url| Connection::with_tls(url.clone(), tls));
        let expected = file.policies.fingerprints();
        obstacle = other_policy(nodes, token.as_deref(), &arguments.policy, &expected).await?;
    }
    let mut report = match obstacle {
        Some(problem) => Report {
            problems: vec![format!("no load was sent, because {problem}")],
            ..Report::default()
        },
        None => {
            load.announce(policy, &unjudged)?;
            load.send(offsets, random).await?
        }
    };
    report.problems.extend(unjudged);
    report.passed = report.problems.is_empty();
    match arguments.json {
        true => output::json(&report)?,
        false => output::line(&report)?,
    }
    Ok(match report.passed {
        true => Exit::Done,
        false => Exit::Refused,
    })
}

/// `None` if no number of clients reaches a limit with checks at these times.
fn client_count(
    given: Option<u32>,
    inventor: &Inventor<'_>,
    times: impl Iterator<Item = Nanos> + Clone,
) -> Result<Option<u16>, Failure> {
    match given.map(u16::try_from) {
        Some(Ok(count @ ..=MAX_CLIENTS)) => Ok(Some(count)),
        Some(_) => Err(Failure::Usage(format!(
            "--clients must be at most {MAX_CLIENTS}"
        ))),
        None => inventor.count_to_reach_limit(times),
    }
}

struct Load<'a> {
    nodes: Arc<Nodes>,
    /// Not empty.
    clients: Vec<Client>,
    arguments: &'a BenchArguments,
    clock: TokioClock,
}

impl Load<'_> {
    /// Peeks at one key through every node. Returns why a load would prove nothing.
    async fn wait_until_healthy(&self) -> Result<Option<String>, Failure> {
        let client = &self.clients[0];
        let mut body = client.body(&self.arguments.policy);
        body.peek = true;
        for _ in 0..HEALTH_POLLS {
            let mut owners = BTreeSet::new();
            let mut is_degraded = false;
            for index in 0..self.nodes.len() {
                let response = match self.nodes.attempt(index, body.bytes(), CALL_TIMEOUT).await {
                    Ok(response) => response,
                    Err(AttemptError::Lost(error)) => return Err(Failure::Runtime(error)),
                    Err(AttemptError::Rejected(error)) => return Err(Failure::Usage(error)),
                };
                if let Some(problem) = unexpected(client, &response) {
                    return Ok(Some(problem));
                }
                is_degraded |= response.limits.iter().any(|limit| limit.degraded);
                let decided = response
                    .limits
                    .into_iter()
                    .filter(|limit| limit.decided_by != "cached");
                owners.extend(decided.map(|limit| (limit.name, limit.node)));
            }
            let limits = BTreeSet::from_iter(owners.iter().map(|(limit, _)| limit));
            if !is_degraded && limits.len() == owners.len() {
                return Ok(None);
            }
            sleep(Duration::from_millis(500)).await;
        }
        Ok(Some(format!(
            "the nodes name different owners for a key, or are already degraded; {NOT_JOINED}"
        )))
    }

    fn announce(&self, policy: &Policy, unjudged: &[String]) -> Result<(), Failure> {
        let client = &self.clients[0];
        let names = policy.limits().iter().map(|limit| limit.name());
        let left_out = Vec::from_iter(
            names.filter(|name| client.limits.iter().all(|it| it.limit.name() != *name)),
        );
        let (count, example) = (self.clients.len(), client.describe());
        self.print(format_args!(
            "{count} clients, such as {}",
            printable(&example)
        ))?;
        if !left_out.is_empty() {
            self.print(format_args!(
                "limits that this load does not test: {}",
                left_out.join(", ")
            ))?;
        }
        for reason in unjudged {
            self.print(format_args!("this run cannot pass: {reason}"))?;
        }
        let seconds = self.arguments.seconds;
        self.print(format_args!(
            "the load runs for {seconds} s; cause the fault now\n\n{HEADER}"
        ))
    }

    async fn send(
        &self,
        offsets: impl Iterator<Item = Nanos>,
        mut random: StdRng,
    ) -> Result<Report, Failure> {
        let (clock, start) = (&self.clock, self.clock.now());
        let at = |offset: Nanos| sleep_until(clock.instant(start.saturating_add(offset)));
        let mut offsets = offsets.enumerate().peekable();
        let mut in_flight = JoinSet::new();
        let mut judge = Judge::default();
        let mut report = Report::default();
        let mut current = Second {
            second: 1,
            ..Second::default()
        };
        let mut last_error = None;
        let mut is_switched = false;
        while offsets.peek().is_some() || !in_flight.is_empty() {
            let next = offsets
                .peek()
                .copied()
                .filter(|_| in_flight.len() < MAX_IN_FLIGHT);
            let (number, offset) = next.unwrap_or_default();
            tokio::select! {
                biased;
                () = at(Nanos::new(current.second * SECOND)), if next.is_some() || current.second < self.arguments.seconds.into() => {
                    self.end_second(&mut current, &mut report)?;
                }
                Some(Ok((client, due, outcome))) = in_flight.join_next() => {
                    current.count(&outcome, clock.now().saturating_sub(due));
                    let unix = unix(clock, outcome.sent_at);
                    match outcome.response {
                        Ok(response) => {
                            is_switched |= was_switched(&self.clients[client], &response);
                            judge.record(&self.clients[client], unix, &response, outcome.lost_attempts);
                        }
                        Err(error) => last_error = Some(error),
                    }
                }
                () = at(offset), if next.is_some() => {
                    offsets.next();
                    // In turns, a client's checks would arrive just as its earlier ones expire, and
                    // microseconds would decide the count.
                    let client: usize = random.random_range(0..self.clients.len());
                    let body = self.clients[client].body(&self.arguments.policy).bytes();
                    let (nodes, due) = (Arc::clone(&self.nodes), start.saturating_add(offset));
                    in_flight.spawn(async move { (client, due, nodes.check(number, body).await) });
                }
            }
        }
        self.end_second(&mut current, &mut report)?;
        report.limits = judge.finish(Run {
            length: clock.now().saturating_sub(start),
            slowest: Nanos::from_millis(report.slowest_ms),
            has_fault: report.saw_fault,
        });
        self.conclude(&mut report, last_error, is_switched);
        Ok(report)
    }

    fn end_second(&self, current: &mut Second, report: &mut Report) -> Result<(), Failure> {
        current.nodes_down = self.nodes.down();
        report.checks += current.admitted + current.refused + current.failed;
        report.failed += current.failed;
        report.slowest_ms = report.slowest_ms.max(current.slowest_ms);
        report.saw_fault |= current.repeated + current.without_owner + current.degraded > 0;
        report.seconds.push(*current);
        self.print(*current)?;
        *current = Second {
            second: current.second + 1,
            ..Second::default()
        };
        Ok(())
    }

    fn conclude(&self, report: &mut Report, last_error: Option<String>, is_switched: bool) {
        let problems = &mut report.problems;
        problems.extend(last_error.map(|error| {
            format!(
                "{} checks got no decision; the last error was {error}",
                report.failed
            )
        }));
        problems.extend(is_switched.then(|| SWITCHED.to_owned()));
        for limit in &report.limits {
            let name = &limit.name;
            if let keys @ 1.. = limit.keys_over_bound {
                let cause = if is_switched { SWITCHED } else { NOT_JOINED };
                problems.push(format!(
                    "{keys} keys of limit {name} were admitted beyond their bound without the flag `degraded`; {cause}"
                ));
            }
            if let keys @ 1.. = limit.keys_over_shortfall_bound {
                problems.push(format!(
                    "{keys} keys of limit {name} were refused within their limit; {OVER_COUNTED}"
                ));
            }
        }
        if report.limits.iter().all(|limit| limit.keys_tested == 0) {
            problems.push(self.too_small());
        }
    }

    fn too_small(&self) -> String {
        let client = &self.clients[0];
        match client.limits.is_empty() {
            true => format!(
                "no limit that can be judged applies to the attributes `{}`; pass those that a limit matches",
                client.describe()
            ),
            false => "the load is too small for the limits; raise --rate or --seconds, or select a smaller tier".to_owned(),
        }
    }

    fn print(&self, text: impl fmt::Display) -> Result<(), Failure> {
        if !self.arguments.json {
            output::line(text)?;
        }
        Ok(())
    }
}

/// Names a member whose policy `name` differs from the `expected` one.
async fn other_policy(
    nodes: impl Iterator<Item = Connection>,
    token: Option<&str>,
    name: &str,
    expected: &BTreeMap<String, String>,
) -> Result<Option<String>, Failure> {
    for mut node in nodes {
        let list = fetch_warnings::<ClusterWarnings>(&mut node, token).await;
        let list = list.map_err(|error| {
            Failure::Usage(format!(
                "cannot confirm that the cluster runs the policy of --policies, so the load might \
                 charge real users: {error}"
            ))
        })?;
        let mut members = list.members.iter();
        if let Some(member) = members.find(|it| it.policies.get(name) != expected.get(name)) {
            let id = &member.id;
            return Ok(Some(match member.release == env!("CARGO_PKG_VERSION") {
                true => format!("policy {name} differs between {id} and --policies"),
                false => format!("{id} runs another release, whose `tollgate` you must use"),
            }));
        }
    }
    Ok(None)
}

fn unix(clock: &TokioClock, time: Nanos) -> Nanos {
    Nanos::from_millis(clock.unix_millis(time))
}

/// How the response to a new client differs from what the policy file says.
fn unexpected(client: &Client, response: &Response) -> Option<String> {
    if was_switched(client, response) {
        return Some(SWITCHED.to_owned());
    }
    if let Some(limit) = response
        .limits
        .iter()
        .find(|limit| !limit.allowed && !limit.shadow)
    {
        return Some(format!(
            "limit {} already refuses its first check",
            limit.name
        ));
    }
    let expected = client.limits.iter().map(|selected| {
        (
            selected.limit.name(),
            selected.rule.capacity(),
            selected.rule.window().span().ceil_millis(),
        )
    });
    let found = response
        .limits
        .iter()
        .filter(|limit| !client.unjudged.contains(&limit.name));
    let found =
        BTreeSet::from_iter(found.map(|limit| (limit.name.as_str(), limit.limit, limit.window_ms)));
    let expected = BTreeSet::from_iter(expected);
    let (name, ..) = expected.symmetric_difference(&found).next()?;
    Some(format!(
        "limit {name} differs between the cluster and --policies, or has an override"
    ))
}

fn was_switched(client: &Client, response: &Response) -> bool {
    let mut judged = response
        .limits
        .iter()
        .filter(|limit| !client.unjudged.contains(&limit.name));
    judged.any(|limit| limit.decided_by == "switch" || limit.shadow)
}

#[derive(Debug, Default, Serialize)]
struct Report {
    passed: bool,
    problems: Vec<String>,
    checks: u64,
    failed: u64,
    slowest_ms: u64,
    /// Whether a check was repeated, decided without its owner or flagged `degraded`.
    saw_fault: bool,
    limits: Vec<LimitVerdict>,
    seconds: Vec<Second>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::default();
        table.row([
            "limit",
            "exact",
            "admitted",
            "degraded",
            "excess",
            "bound",
            "shortfall",
            "bound",
            "result",
        ]);
        for limit in &self.limits {
            let failed_keys = limit.keys_over_bound + limit.keys_over_shortfall_bound;
            let result = match (failed_keys, limit.keys_tested) {
                (0, 0) => "not reached",
                (0, _) => "pass",
                _ => "FAIL",
            };
            let units = [
                limit.exact,
                limit.admitted,
                limit.degraded,
                limit.unmarked_excess,
                limit.bound,
                limit.shortfall,
                limit.shortfall_bound,
            ];
            let cells = iter::once(limit.name.clone()).chain(units.map(|units| units.to_string()));
            table.row(cells.chain([result.to_owned()]));
        }
        if self.checks > 0 {
            writeln!(f, "\n{table}\n")?;
            writeln!(
                f,
                "{} checks, {} failed; the slowest took {} ms",
                self.checks, self.failed, self.slowest_ms
            )?;
        }
        match (self.passed, self.saw_fault) {
            (true, true) => f.write_str("PASS"),
            (true, false) => f.write_str(
                "PASS; no check failed over, as in a healthy cluster or a graceful stop",
            ),
            (false, _) => {
                let lines = self
                    .problems
                    .iter()
                    .map(|problem| format!("FAIL: {}", printable(problem)));
                f.write_str(&Vec::from_iter(lines).join("\n"))
            }
        }
    }
}
