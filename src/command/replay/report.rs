//! Counts the results of a replay, and renders them as tables or JSON.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    time::Duration,
};

use serde::Serialize;
use tollgate_logs::format::{Table, grouped, printable};

use crate::command::{Exit, Failure, api_bodies::CheckResponse};

/// The most clients that are counted individually. Further ones appear only in the totals.
const MAX_CLIENTS: usize = 1 << 20;
/// The most distinct error messages that are kept.
const MAX_MESSAGES: usize = 5;
/// The number of most refused clients that are listed.
const SHOWN_CLIENTS: usize = 10;

/// The results of a replay.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// The number of unreadable lines.
    pub(super) unreadable: u64,
    /// The first unreadable lines, each with its cause.
    pub(super) unreadable_lines: Vec<String>,
    pub(super) warnings: Vec<String>,
    totals: Totals,
    limits: BTreeMap<String, LimitCount>,
    clients: HashMap<String, ClientCount>,
    messages: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Totals {
    sent: u64,
    admitted: u64,
    refused: u64,
    errors: u64,
    degraded: u64,
    /// Admitted since no limit of the policy applied.
    no_limit_applied: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
struct LimitCount {
    admitted: u64,
    refused: u64,
    degraded: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct ClientCount {
    sent: u64,
    refused: u64,
}

/// The JSON form of a report.
#[derive(Debug, Serialize)]
pub(super) struct Summary<'a> {
    #[serde(flatten)]
    totals: Totals,
    unreadable: u64,
    unreadable_lines: &'a [String],
    warnings: &'a [String],
    seconds: f64,
    limits: Vec<LimitSummary<'a>>,
    most_refused: Vec<ClientSummary<'a>>,
    messages: &'a [String],
}

#[derive(Debug, Serialize)]
struct LimitSummary<'a> {
    name: &'a str,
    #[serde(flatten)]
    count: LimitCount,
}

#[derive(Debug, Serialize)]
struct ClientSummary<'a> {
    client: &'a str,
    sent: u64,
    refused: u64,
}

impl Report {
    /// Counts a check that got a decision.
    pub(super) fn count_decision(&mut self, client: &str, response: &CheckResponse) {
        self.totals.sent += 1;
        self.totals.admitted += u64::from(response.allowed);
        self.totals.refused += u64::from(!response.allowed);
        self.totals.degraded += u64::from(response.limits.iter().any(|limit| limit.degraded));
        self.totals.no_limit_applied += u64::from(response.limits.is_empty());
        for limit in &response.limits {
            let count = self.limits.entry(limit.name.clone()).or_default();
            count.admitted += u64::from(limit.allowed);
            count.refused += u64::from(!limit.allowed);
            count.degraded += u64::from(limit.degraded);
        }
        if let Some(count) = self.client(client) {
            count.sent += 1;
            count.refused += u64::from(!response.allowed);
        }
    }

    /// Counts a check that got no decision.
    pub(super) fn count_error(&mut self, client: &str, message: String) {
        self.totals.sent += 1;
        self.totals.errors += 1;
        if self.messages.len() < MAX_MESSAGES && !self.messages.contains(&message) {
            self.messages.push(message);
        }
        if let Some(count) = self.client(client) {
            count.sent += 1;
        }
    }

    /// Adds the counts of a worker.
    pub(super) fn add(&mut self, other: Self) {
        self.totals.sent += other.totals.sent;
        self.totals.admitted += other.totals.admitted;
        self.totals.refused += other.totals.refused;
        self.totals.errors += other.totals.errors;
        self.totals.degraded += other.totals.degraded;
        self.totals.no_limit_applied += other.totals.no_limit_applied;
        for (name, theirs) in other.limits {
            let count = self.limits.entry(name).or_default();
            count.admitted += theirs.admitted;
            count.refused += theirs.refused;
            count.degraded += theirs.degraded;
        }
        for (client, theirs) in other.clients {
            if let Some(count) = self.client(&client) {
                count.sent += theirs.sent;
                count.refused += theirs.refused;
            }
        }
        for message in other.messages {
            if self.messages.len() < MAX_MESSAGES && !self.messages.contains(&message) {
                self.messages.push(message);
            }
        }
    }

    /// Whether no check was sent.
    pub(super) const fn is_empty(&self) -> bool {
        self.totals.sent == 0
    }

    /// The exit status: failed checks are an error, refused ones are not.
    pub(super) fn exit(&self) -> Result<Exit, Failure> {
        let Totals { sent, errors, .. } = self.totals;
        if errors > 0 {
            return Err(Failure::Runtime(format!(
                "{errors} of {sent} checks failed"
            )));
        }
        Ok(Exit::Done)
    }

    /// The report for `--json`.
    pub(super) fn summary(&self, elapsed: Duration) -> Summary<'_> {
        let limits = self.limits.iter().map(|(name, count)| LimitSummary {
            name,
            count: *count,
        });
        Summary {
            totals: self.totals,
            unreadable: self.unreadable,
            unreadable_lines: &self.unreadable_lines,
            warnings: &self.warnings,
            seconds: elapsed.as_secs_f64(),
            limits: limits.collect(),
            most_refused: self.most_refused(),
            messages: &self.messages,
        }
    }

    /// The report as text.
    pub(super) fn table(&self, elapsed: Duration) -> impl fmt::Display {
        let mut sections = vec![self.totals_table(elapsed)];
        let mut limits = Table::default();
        limits.row(["limit", "admitted", "refused", "degraded"]);
        for (name, count) in &self.limits {
            limits.row([
                name,
                &*grouped(count.admitted),
                &grouped(count.refused),
                &grouped(count.degraded),
            ]);
        }
        let mut clients = Table::default();
        clients.row(["most refused", "sent", "refused"]);
        for client in self.most_refused() {
            clients.row([
                client.client,
                &grouped(client.sent),
                &grouped(client.refused),
            ]);
        }
        sections.extend(
            [limits, clients]
                .into_iter()
                .filter(|table| !table.is_header_only()),
        );
        let mut texts: Vec<String> = sections.iter().map(Table::to_string).collect();
        if !self.unreadable_lines.is_empty() {
            texts.push(self.unreadable_lines.join("\n"));
        }
        texts.extend(self.warnings.iter().cloned());
        texts.extend(
            self.messages
                .iter()
                .map(|message| format!("error: {}", printable(message))),
        );
        texts.join("\n\n")
    }

    fn totals_table(&self, elapsed: Duration) -> Table {
        let mut table = Table::default();
        for (name, count) in [
            ("sent", self.totals.sent),
            ("admitted", self.totals.admitted),
            ("refused", self.totals.refused),
            ("errors", self.totals.errors),
            ("degraded", self.totals.degraded),
        ] {
            table.row([name.to_owned(), grouped(count)]);
        }
        if self.totals.no_limit_applied > 0 {
            let count = grouped(self.totals.no_limit_applied);
            table.row(["no limit applied".to_owned(), count]);
        }
        if self.unreadable > 0 {
            table.row(["unreadable lines".to_owned(), grouped(self.unreadable)]);
        }
        table.row([
            "seconds".to_owned(),
            format!("{:.1}", elapsed.as_secs_f64()),
        ]);
        table
    }

    fn client(&mut self, client: &str) -> Option<&mut ClientCount> {
        if !self.clients.contains_key(client) {
            if self.clients.len() >= MAX_CLIENTS {
                return None;
            }
            self.clients
                .insert(client.to_owned(), ClientCount::default());
        }
        self.clients.get_mut(client)
    }

    fn most_refused(&self) -> Vec<ClientSummary<'_>> {
        let refused = self.clients.iter().filter(|(_, count)| count.refused > 0);
        let mut sorted: Vec<_> = refused
            .map(|(client, count)| ClientSummary {
                client,
                sent: count.sent,
                refused: count.refused,
            })
            .collect();
        sorted.sort_unstable_by(|one, other| {
            let more = other.refused.cmp(&one.refused);
            more.then_with(|| one.client.cmp(other.client))
        });
        sorted.truncate(SHOWN_CLIENTS);
        sorted
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Report;
    use crate::command::{Exit, api_bodies::CheckResponse};

    #[test]
    fn checks_without_an_applicable_limit_are_counted_separately() {
        let unlimited = CheckResponse {
            allowed: true,
            ..CheckResponse::default()
        };
        let mut worker = Report::default();
        worker.count_decision("192.0.2.1", &unlimited);
        let mut report = Report::default();
        report.count_decision("192.0.2.2", &unlimited);
        report.add(worker);
        let table = format!("{}", report.table(Duration::ZERO));
        let row = table
            .lines()
            .find(|row| row.starts_with("no limit applied"));
        assert!(row.is_some_and(|row| row.ends_with(" 2")), "{table}");
        let json = serde_json::to_value(report.summary(Duration::ZERO)).unwrap();
        assert_eq!(json["no_limit_applied"], 2);
    }

    #[test]
    fn only_failed_checks_are_an_error() {
        let refused = CheckResponse {
            allowed: false,
            ..CheckResponse::default()
        };
        let mut report = Report {
            unreadable: 3,
            ..Report::default()
        };
        report.count_decision("192.0.2.1", &refused);
        assert_eq!(report.exit().unwrap(), Exit::Done);
        report.count_error("192.0.2.1", "gone".to_owned());
        let some = report.exit().unwrap_err();
        assert_eq!(some.exit(), Exit::Runtime);
    }
}
