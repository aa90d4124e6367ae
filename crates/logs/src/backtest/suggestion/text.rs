//! Writes a suggestion as a commented policy file.

use serde_json::Value;

use super::sizing::{HEADROOM, SuggestedLimit, percentile};
use crate::{
    LogOptions,
    backtest::{
        input::LogSummary,
        tally::{LimitTally, PolicyTally, peaks::Peaks},
    },
    format::{format_duration, grouped, per_period, printable, requests},
};

/// The number of refused clients that a limit's comment lists.
const SHOWN_CLIENTS: usize = 5;

/// Renders the tables of a policy file.
pub(super) struct PolicyText {
    /// A JSON string, which is also a TOML string.
    name: Value,
    settings: String,
}

impl PolicyText {
    pub(super) fn new(name: &str, logs: &LogOptions) -> Self {
        let name = Value::from(name);
        let mut settings = format!(
            "\n[[policy]]\nname = {name}\n\
             refusal_page = true     # A refused browser gets a short page instead of JSON.\n\
             undecided_status = 429  # A proxy would take the default, 503, for a failed node.\n\
             [policy.attributes]\nignore_case = [\"path\"]\nignore_trailing_slash = true\n"
        );
        if let Some(header) = logs.client_ip_header.as_deref() {
            settings += &format!("client_ip_header = {}\n", Value::from(header));
        }
        if logs.client_ip_header.is_some() || !logs.trusted_proxies.is_empty() {
            settings += "# List your proxies in the node's http.trusted_proxies, or all clients share their counters.\n";
        }
        Self { name, settings }
    }

    /// The policy's settings and limits. With the `tally` of their backtest, each limit gets its comment.
    pub(super) fn render(&self, limits: &[SuggestedLimit], tally: Option<&PolicyTally>) -> String {
        let mut text = self.settings.clone();
        let mut tallies = tally.into_iter().flat_map(|tally| &tally.limits).flatten();
        for limit in limits {
            let mut lines = vec![limit.purpose.to_owned()];
            lines.extend(evidence(limit));
            lines.extend(tallies.next().map(refusals).unwrap_or_default());
            text += &format!(
                "\n{}[[limit]]\npolicy = {}\nname = \"{}\"\nkey = [\"ip\"]\nlimit = {}\nwindow = \"{}\"\n\
                 shadow = true\n{}\n",
                comment(&lines),
                self.name,
                limit.name,
                limit.number(),
                format_duration(limit.window),
                limit.class.conditions()
            );
        }
        text
    }
}

/// The comment at the top of the file.
pub(super) fn header(log: &LogSummary, clients: &Peaks, warnings: &[String]) -> String {
    let mut lines = vec![
        format!(
            "Suggested from {} of {} clients, from {} to {}.",
            requests(log.requests),
            grouped(clients.keys()),
            log.from,
            log.to
        ),
        "Every limit is in shadow mode: it counts, but refuses nothing until you delete its shadow line.".to_owned(),
        "An outlier is a client far above the others under any limit. Outliers set no numbers.".to_owned(),
    ];
    if clients.keys() > clients.iter().len() as u64 {
        lines.push("The peaks and the counts of clients come from a uniform sample.".to_owned());
    }
    lines.extend(warnings.iter().map(|warning| format!("Warning: {warning}")));
    comment(&lines)
}

fn evidence(limit: &SuggestedLimit) -> Vec<String> {
    let minimum = limit.minimum;
    let Some(peak) = percentile(&limit.ordinary) else {
        return vec![format!(
            "The log has too few ordinary clients with such requests, so the limit is the minimum of {minimum}."
        )];
    };
    vec![
        format!(
            "{} of {} ordinary clients stayed within {peak} {}, and the busiest reached {}. Outliers: {}.",
            limit.ordinary.partition_point(|other| *other <= peak),
            limit.ordinary.len(),
            per_period(limit.window),
            limit.ordinary.last().unwrap_or(&peak),
            limit.outliers
        ),
        if peak * HEADROOM < minimum {
            format!("The limit is the minimum of {minimum}, which is over {HEADROOM} times {peak}.")
        } else {
            format!("The limit is {HEADROOM} times {peak}, rounded up.")
        },
    ]
}

fn refusals(tally: &LimitTally) -> Vec<String> {
    let clients = tally.most_refused.top(usize::MAX);
    if clients.is_empty() {
        return vec!["It would refuse no client in this log.".to_owned()];
    }
    let mut lines = vec![format!(
        "It would refuse {} of {}, from:",
        grouped(tally.refused.requests),
        requests(tally.admitted.requests + tally.refused.requests)
    )];
    for client in clients.iter().take(SHOWN_CLIENTS) {
        let asked_for = client
            .requests
            .describe(client.refused - client.too_high_by);
        lines.push(format!("  {}: {asked_for}", client.values.concat()));
    }
    if clients.len() > SHOWN_CLIENTS {
        let bound = if tally.most_refused.is_exact() {
            ""
        } else {
            "over "
        };
        lines.push(format!(
            "  and {bound}{} more",
            clients.len() - SHOWN_CLIENTS
        ));
    }
    lines
}

/// Escapes each line, so that no text from a log can end the comment.
fn comment(lines: &[String]) -> String {
    let lines = lines
        .iter()
        .map(|line| ["# ", &printable(line), "\n"].concat());
    lines.collect()
}
