//! `tollgate tap`: prints checks as they arrive at the members.

mod wiring;

use std::{collections::BTreeMap, fmt::Write as _, future::pending, pin::pin, time::Duration};

use jiff::Timestamp;
use tokio::time::sleep;
use tollgate_api::{TappedCheck, TappedChecks};
use tollgate_logs::format::{grouped, printable};

use super::{Exit, Failure, operator::Target};
use crate::{arguments::TapArguments, output};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(arguments: TapArguments) -> Result<Exit, Failure> {
    let target = Target::new(&arguments.connection)?;
    if let Some(url) = &arguments.request {
        return wiring::test(url, &arguments, target).await;
    }
    let mut session = Session::open(&arguments, &[], target).await?;
    output::note("waiting for checks");
    let mut end = pin!(async {
        match arguments.duration {
            Some(duration) => sleep(duration).await,
            None => pending().await,
        }
    });
    let mut remaining = arguments.count.map_or(u64::MAX, u64::from);
    let mut has_ended = false;
    while !has_ended && remaining > 0 {
        tokio::select! {
            biased;
            () = &mut end => has_ended = true,
            () = sleep(POLL_INTERVAL) => {}
        }
        for (check, left) in session.poll().await?.iter().zip((0..remaining).rev()) {
            print(check, arguments.json)?;
            remaining = left;
        }
    }
    Ok(Exit::Done)
}

/// Polls the cluster, and reports the checks that it cannot see on standard error.
struct Session {
    target: Target,
    path: String,
    is_open: bool,
    /// Whether any check has arrived, even one that did not pass the filters.
    has_traffic: bool,
    /// The members that the last poll missed, each with the reason.
    missing: BTreeMap<String, String>,
}

impl Session {
    async fn open(
        arguments: &TapArguments,
        parameters: &[(&str, &str)],
        target: Target,
    ) -> Result<Self, Failure> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("session", &random_id());
        query.extend_pairs(parameters);
        for (name, value) in &arguments.filters {
            match name.as_str() {
                "policy" => query.append_pair(name, value),
                _ => query.append_pair(&format!("attr.{name}"), value),
            };
        }
        let mut session = Self {
            target,
            path: format!("/v1/cluster/tap?{}", query.finish()),
            is_open: false,
            has_traffic: false,
            missing: BTreeMap::new(),
        };
        session.poll().await?;
        session.is_open = true;
        Ok(session)
    }

    async fn poll(&mut self) -> Result<Vec<TappedCheck>, Failure> {
        let tapped: TappedChecks = self.target.get(&self.path).await?;
        for (node, reason) in &tapped.missing {
            if self.missing.get(node) != Some(reason) {
                let warning = format!("warning: cannot see the checks of {node}: {reason}");
                output::note(printable(&warning));
            }
        }
        for node in tapped.opened.iter().filter(|_| self.is_open) {
            let warning = format!("warning: the checks of {node} until now are missing");
            output::note(printable(&warning));
        }
        for warning in tapped.warnings.iter().filter(|_| !self.is_open) {
            output::note(printable(&format!("warning: {warning}")));
        }
        if !self.has_traffic && tapped.checks.is_empty() && tapped.filtered_out > 0 {
            output::note(
                "checks arrive, but none has passed the filters yet; leave those out to see the attributes",
            );
        }
        self.has_traffic |= !tapped.checks.is_empty() || tapped.filtered_out > 0;
        if tapped.left_out > 0 {
            let count = grouped(tapped.left_out);
            output::note(format_args!(
                "left out {count} checks; add a filter to see fewer"
            ));
        }
        self.missing = tapped.missing;
        Ok(tapped.checks)
    }
}

fn random_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}

fn print(check: &TappedCheck, json: bool) -> Result<(), Failure> {
    if json {
        return Ok(output::json(check)?);
    }
    let time = Timestamp::from_millisecond(check.unix_ms.cast_signed()).unwrap_or_default();
    let outcome = match check.allowed {
        Some(true) => "admitted",
        Some(false) => "refused",
        None => "rejected",
    };
    let time = time.strftime("%H:%M:%S%.3fZ");
    let mut head = format!("{time}  {}  {}  {outcome} ", check.node, check.call);
    let policy = check.policy.iter().map(|policy| ("policy", policy));
    let attributes = check
        .attributes
        .iter()
        .map(|(name, value)| (&**name, value));
    for (name, value) in policy.chain(attributes) {
        // Quotes keep a value from passing for further attributes.
        let _infallible = match value.contains([' ', '"']) {
            true => write!(head, " {name}={value:?}"),
            false => write!(head, " {name}={value}"),
        };
    }
    output::line(printable(head.trim_end()))?;
    for detail in details(check) {
        output::line(format_args!("    {}", printable(&detail)))?;
    }
    Ok(())
}

fn details(check: &TappedCheck) -> Vec<String> {
    let mut details = Vec::from_iter(check.error.clone());
    details.extend(check.limits.iter().map(|limit| match limit.applies {
        true => format!("{}: {}", limit.name, limit.summary),
        false => format!("{}: skipped: {}", limit.name, limit.summary),
    }));
    if !check.unused_attributes.is_empty() {
        details.push(format!(
            "no limit reads {}",
            check.unused_attributes.join(", ")
        ));
    }
    if let Some(proxy) = &check.untrusted_proxy {
        details.push(format!(
            "ignored the forwarding headers of {proxy}, which is not a trusted proxy"
        ));
    }
    details
}
