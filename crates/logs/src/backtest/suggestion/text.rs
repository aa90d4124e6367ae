//! Writes a suggestion as a commented policy file.

use serde_json::Value;

use super::{
    budgets::{self, Budget},
    census::{Census, MIN_REQUESTS, Role},
    sizing::{HEADROOM, SuggestedLimit, percentile},
};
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
    pub(super) fn render(
        &self,
        limits: &[SuggestedLimit],
        budgets: &[Budget],
        tally: Option<&PolicyTally>,
    ) -> String {
        let mut text = self.settings.clone();
        let mut tallies = tally.into_iter().flat_map(|tally| &tally.limits).flatten();
        for limit in limits {
            let purpose = limit
                .purpose
                .replace("$POLICY", self.name.as_str().unwrap_or_default());
            let mut lines = Vec::from_iter(purpose.lines().map(str::to_owned));
            lines.extend(limit.statuses.iter().skip(1).map(|status| {
                format!("It also counts {status}, which scanners got in this log. Remove that entry if a user whose session has expired gets it too.")
            }));
            lines.extend(evidence(limit));
            lines.extend(tallies.next().map(refusals).unwrap_or_default());
            let table = self.table(&format!(
                "name = \"{}\"\nkey = [\"ip\"]\nlimit = {}\nwindow = \"{}\"\nshadow = true\n{}\n",
                limit.name,
                limit.number(),
                format_duration(limit.window),
                limit.class.conditions(&limit.statuses)
            ));
            text.extend(["\n", &comment(&lines), &table]);
        }
        for budget in budgets {
            let mut lines = budget.comment.clone();
            lines.push("The limit is a tenth of the other traffic's average, or the minimum. Set it to what you can afford.".to_owned());
            let mut table = self.table(&format!(
                "name = \"{}\"\nlimit = {}\nwindow = \"{}\"\nshadow = true\n{}\n",
                budget.name,
                budget.number,
                format_duration(budgets::WINDOW),
                budget.conditions
            ));
            match budget.is_disabled {
                true => table = table.lines().flat_map(|line| ["# ", line, "\n"]).collect(),
                false => lines.extend(tallies.next().map(|tally| refused_share(tally) + ".")),
            }
            text.extend(["\n", &comment(&lines), &table]);
        }
        text
    }

    /// A limit of this policy.
    pub(super) fn table(&self, fields: &str) -> String {
        format!("[[limit]]\npolicy = {}\n{fields}", self.name)
    }
}

/// The comment at the top of the file.
pub(super) fn header(
    log: &LogSummary,
    clients: &Peaks,
    census: &Census,
    warnings: &[String],
) -> String {
    let mut lines = vec![
        format!(
            "Suggested from {} of {} clients, from {} to {}.",
            requests(log.requests),
            grouped(clients.keys()),
            log.from,
            log.to
        ),
        "Every limit is in shadow mode: it counts, but refuses nothing until you delete its shadow line.".to_owned(),
        format!(
            "These clients set no numbers: {} with under {MIN_REQUESTS} requests, {} with mostly errors, {} with many logins, {} crawlers,",
            grouped(census.clients(Role::Rare) + census.clients(Role::Swarming)),
            grouped(census.clients(Role::Scanner)),
            grouped(census.clients(Role::Guesser)),
            grouped(census.clients(Role::Crawler)),
        ),
        "and outliers, which are far above the others under some limit. The rest are ordinary.".to_owned(),
    ];
    if clients.keys() > clients.iter().len() as u64 {
        lines.push(
            "The counts of clients are estimates, and the peaks may come from a uniform sample."
                .to_owned(),
        );
    }
    lines.extend(warnings.iter().map(|warning| format!("Warning: {warning}")));
    comment(&lines)
}

fn evidence(limit: &SuggestedLimit) -> Vec<String> {
    let minimum = limit.minimum;
    let Some(&busiest) = limit.ordinary.last() else {
        return vec![format!(
            "The log has no ordinary client with such requests, so the limit is the minimum of {minimum}."
        )];
    };
    let peak = percentile(&limit.ordinary).unwrap_or(busiest);
    vec![
        format!(
            "{} of {} ordinary clients stayed within {peak} {}, and the busiest reached {busiest}. Outliers: {}.",
            limit.ordinary.partition_point(|other| *other <= peak),
            limit.ordinary.len(),
            per_period(limit.window),
            limit.outliers
        ),
        if limit.number() == minimum {
            format!("The limit is the minimum of {minimum}.")
        } else if limit.safe_number() > limit.with_headroom() {
            format!("The limit is twice {busiest}, rounded up.")
        } else {
            format!("The limit is {HEADROOM} times {peak}, rounded up.")
        },
    ]
}

fn refused_share(tally: &LimitTally) -> String {
    format!(
        "It would refuse {} of {}",
        grouped(tally.refused.requests),
        requests(tally.admitted.requests + tally.refused.requests)
    )
}

fn refusals(tally: &LimitTally) -> Vec<String> {
    let clients = tally.most_refused.top(usize::MAX);
    if clients.is_empty() {
        return vec!["It would refuse no client in this log.".to_owned()];
    }
    let mut lines = vec![refused_share(tally) + ", from:"];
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
