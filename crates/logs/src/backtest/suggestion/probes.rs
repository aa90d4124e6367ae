//! Exempts a balancer's health probes, because a refused probe takes a server out of service.

use std::collections::BTreeMap;

use serde_json::Value;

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

/// The successful requests to each of the usual paths.
#[derive(Default)]
pub(super) struct Probes(BTreeMap<&'static str, u16>);

impl Probes {
    pub(super) fn count(&mut self, visit: &Visit<'_>) {
        let path = visit.path.trim_end_matches('/');
        if let Some(usual) = USUAL_PATHS.into_iter().find(|usual| *usual == path)
            && visit.status.starts_with('2')
        {
            let count = self.0.entry(usual).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// The exemption. If the log shows no probes, it is commented out.
    pub(super) fn render(&self, policy: &PolicyText) -> String {
        let probed = self.0.iter().filter(|(_, count)| **count >= MIN_REQUESTS);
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
