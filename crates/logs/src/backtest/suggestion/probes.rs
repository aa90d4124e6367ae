//! Exempts a balancer's health probes, because a refused probe takes a server out of service.
//!
//! A usual health path, such as `/healthz`, is exempt if its clients averaged ten successful requests each, and hardly any
//! came from a browser. If no path qualifies, the exemption is commented out.

use std::collections::{BTreeMap, HashSet};

use serde_json::Value;
use tollgate_limit::KeyHash;

use super::{
    census::{MIN_REQUESTS, Visit},
    text::PolicyText,
};

const USUAL_PATHS: [&str; 9] = [
    "/actuator/health",
    "/api/health",
    "/health",
    "/healthcheck",
    "/healthz",
    "/livez",
    "/ping",
    "/readyz",
    "/up",
];

/// A path with more clients is a page, however often they read it.
const MAX_PROBERS: usize = 1_000;

/// The successful requests to each of the usual paths.
#[derive(Default)]
pub(super) struct Probes(BTreeMap<&'static str, Requests>);

#[derive(Default)]
struct Requests {
    all: u64,
    from_browsers: u64,
    clients: HashSet<KeyHash>,
}

impl Requests {
    /// Probes come again and again from the same clients. An operator may look at their path now and then.
    fn are_probes(&self) -> bool {
        self.clients.len() < MAX_PROBERS
            && self.all >= u64::from(MIN_REQUESTS) * self.clients.len() as u64
            && self.from_browsers * 100 <= self.all
    }
}

impl Probes {
    pub(super) fn count(&mut self, visit: &Visit<'_>) {
        let path = visit.path.trim_end_matches('/');
        if let Some(usual) = USUAL_PATHS.into_iter().find(|usual| *usual == path)
            && visit.status.starts_with('2')
        {
            let (requests, agent) = (self.0.entry(usual).or_default(), visit.user_agent);
            requests.all += 1;
            // Monitors that pose as browsers call themselves compatible.
            requests.from_browsers +=
                u64::from(agent.starts_with("Mozilla/") && !agent.contains("compatible"));
            if requests.clients.len() < MAX_PROBERS {
                requests.clients.insert(visit.client);
            }
        }
    }

    /// The exemption. If the log shows no probes, it is commented out.
    pub(super) fn render(&self, policy: &PolicyText) -> String {
        let probed = self.0.iter().filter(|(_, requests)| requests.are_probes());
        let paths = Vec::from_iter(probed.map(|(path, _)| *path));
        let table = |paths: Value| {
            policy.table(&format!(
                "name = \"probes\"\nmatch.path = {paths}\nunlimited = true\n"
            ))
        };
        let mut text = "\n# A refused health probe takes a server out of service. List your \
                        probes' exact paths here.\n"
            .to_owned();
        if paths.is_empty() {
            text.extend(
                table("/healthz".into())
                    .lines()
                    .flat_map(|line| ["# ", line, "\n"]),
            );
        } else {
            text += &table(paths.into());
        }
        text
    }
}
