//! Renders a report as text.

use std::fmt;

use super::{Caveat, LimitSnapshot, PolicyReport, Report, TENANT_HEADINGS};
use crate::format::{Table, format_duration, grouped, percent, requests};

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for policy in &self.policies {
            writeln!(f, "{}", policy.answer())?;
        }
        write!(f, "\n{}\n\n{}", self.log_lines(), self.totals())?;
        for (policy, limit) in self.ranked_limits() {
            write!(f, "\n\n{}", limit.details(policy, self.has_costs))?;
        }
        for note in self.notes() {
            write!(f, "\n\n{note}")?;
        }
        Ok(())
    }
}

impl Report {
    fn log_lines(&self) -> String {
        let log = &self.log;
        let mut lines = vec![format!(
            "{} from {} to {} ({})",
            requests(log.requests),
            log.from,
            log.to,
            log.form
        )];
        if log.unreadable > 0 {
            lines.push(format!("unreadable lines: {}", grouped(log.unreadable)));
            lines.extend(log.faults.iter().map(|fault| format!("  {fault}")));
        }
        lines.join("\n")
    }

    fn totals(&self) -> Table {
        let mut table = Table::default();
        let mut head = vec![
            "limit",
            "algorithm",
            "size",
            "window",
            "admitted",
            "refused",
        ];
        let has_shadow = self.has_shadow();
        head.extend(has_shadow.then_some("would refuse"));
        head.push("share");
        if self.has_costs {
            head.extend(["admitted units", "refused units"]);
        }
        table.row(head);
        for (policy, limit) in self.ranked_limits() {
            let mut row = vec![
                format!("{}/{}", policy.name, limit.name),
                limit.algorithm.to_owned(),
                limit.size(),
                format_duration(limit.window),
                grouped(limit.admitted),
                grouped(limit.refused - limit.would_refuse),
            ];
            row.extend(has_shadow.then(|| grouped(limit.would_refuse)));
            row.push(percent(limit.refused_share));
            if self.has_costs {
                row.extend([grouped(limit.admitted_units), grouped(limit.refused_units)]);
            }
            table.row(row);
        }
        for policy in &self.policies {
            if policy.limits.len() > 1 {
                let mut row = vec![format!("{}, all limits", policy.name)];
                row.extend([(); 3].map(|()| String::new()));
                row.extend([grouped(policy.admitted), grouped(policy.refused)]);
                row.extend(has_shadow.then(|| grouped(policy.would_refuse)));
                table.row(row);
            }
        }
        table
    }

    /// Warnings and caveats that affect how the numbers should be read.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = self.log.warnings.clone();
        if self.lists_fields && self.limits().any(LimitSnapshot::is_unused) {
            notes.push(self.fields_hint());
        }
        for policy in &self.policies {
            notes.extend(policy.skipped.iter().map(|name| {
                format!(
                    "{}/{name} was skipped: it limits concurrency, and logs do not record when \
                     permits are released.",
                    policy.name
                )
            }));
            // The report's first sentence says that a whole policy is in shadow mode, so do not repeat it for each limit.
            let is_repetitive =
                policy.limits.len() > 1 && policy.limits.iter().all(LimitSnapshot::is_in_shadow);
            for limit in &policy.limits {
                notes.extend(limit.lacks_tenants().then(|| {
                    format!(
                        "{}/{} saw only one tenant, so the report cannot show shares. Use a log that has the \
                         attributes of fair_by, or map them with --field.",
                        policy.name, limit.name
                    )
                }));
                let bans = limit.bans.iter();
                notes.extend(bans.map(|ban| format!("{} would ban {ban}.", limit.name)));
                notes.extend(limit.caveats.iter().filter_map(|caveat| {
                    let words = match caveat {
                        Caveat::InShadow if is_repetitive => return None,
                        Caveat::InShadow => {
                            "is in shadow mode: its refusals are reported but not enforced"
                        }
                        Caveat::CountsFailures => {
                            "counts failures: every request was treated as a failure. Pass --failure-statuses to tell them apart"
                        }
                    };
                    Some(format!("{}/{} {words}.", policy.name, limit.name))
                }));
            }
            if let Some(fault) = &policy.fault {
                notes.push(format!(
                    "{} {} invalid for policy {}: {fault}.",
                    requests(policy.faulty),
                    if policy.faulty == 1 { "is" } else { "are" },
                    policy.name
                ));
            }
        }
        if self.counters.evicted.max(self.counters.evicted_at_limit) > 0 {
            notes.push(format!(
                "The counters exceeded {} MiB: {} were evicted, {} of them at their limit. \
                 Refusals may be under-counted.",
                self.counters.max_bytes >> 20,
                grouped(
                    self.counters
                        .evicted
                        .saturating_add(self.counters.evicted_at_limit)
                ),
                grouped(self.counters.evicted_at_limit),
            ));
        }
        if self.counters.alternatives_evicted > 0 {
            notes.push(
                "The counters for half and twice the limits did not fit in memory, so those refusals may be \
                 under-counted. Select one policy with --policy, or test a shorter log."
                    .to_owned(),
            );
        }
        notes.extend(self.verdicts());
        notes
    }

    /// The results of `--expect` and `--max-refused-share`.
    fn verdicts(&self) -> Vec<String> {
        let mut fields = self.log.fields.iter();
        let mut notes = match &self.expectations {
            Some(expectations) => expectations.lines(),
            None if fields.any(|name| name.eq_ignore_ascii_case("expect")) => {
                vec!["The column `expect` was not tested; pass --expect to test it.".to_owned()]
            }
            None => Vec::new(),
        };
        if !self.exceeded.is_empty() {
            notes.push(format!(
                "These limits exceed --max-refused-share: {}.",
                self.exceeded.join(", ")
            ));
        }
        notes
    }
}

impl LimitSnapshot {
    fn details(&self, policy: &PolicyReport, has_costs: bool) -> String {
        let mut lines = vec![format!("{}/{}", policy.name, self.name)];
        let Some(busiest) = &self.busiest_minute else {
            lines.push(format!("  applies to no request{}", self.unused_reason()));
            return lines.join("\n");
        };
        let mut sizes = Table::default();
        let headings = self.size_headings().map(str::to_owned);
        for [name, limit, refused, share] in [headings].into_iter().chain(self.sizes()) {
            sizes.row([format!("  {name}"), limit, refused, share]);
        }
        lines.push(sizes.to_string());
        lines.push(format!(
            "  busiest minute: {}, {}",
            busiest.start,
            requests(busiest.requests)
        ));
        let peaks = self.peaks.iter().map(|peak| peak.describe(has_costs));
        lines.extend(peaks.map(|line| format!("  {line}")));
        if !self.tenants.is_empty() {
            let mut table = Table::default();
            for mut row in [TENANT_HEADINGS.map(str::to_owned)]
                .into_iter()
                .chain(self.tenant_rows())
            {
                row[0].insert_str(0, "  ");
                table.row(row);
            }
            lines.push(table.to_string());
        }
        if !self.most_refused.is_empty() {
            let mut table = Table::default();
            table.row(["  most refused".to_owned(), self.refused_title()]);
            for key in &self.most_refused {
                table.row([format!("  {}", key.name()), key.count()]);
            }
            // A table would align this column to the right.
            let mut asked_for = self.asked_for();
            if !asked_for.is_empty() {
                asked_for.insert(0, "asked for".to_owned());
            }
            for (index, row) in table.to_string().lines().enumerate() {
                let text = asked_for.get(index).map_or("", String::as_str);
                lines.push(format!("{row}  {text}").trim_end().to_owned());
            }
        }
        lines.join("\n")
    }

    /// The reason why the limit applied to no request, in parentheses.
    pub(super) fn unused_reason(&self) -> String {
        format!(" ({})", self.why_unused)
    }

    /// The heading of the column of refusals per key.
    pub(super) fn refused_title(&self) -> String {
        let remark = if self.most_refused_exact {
            ""
        } else {
            " (estimated)"
        };
        [self.refused_heading(), remark].concat()
    }
}

impl super::KeyReport {
    /// The key's attribute values, for display.
    pub(super) fn name(&self) -> String {
        if self.values.is_empty() {
            return "(global counter)".to_owned();
        }
        self.values.join(", ")
    }

    /// The number of refusals, as a range if it is an estimate.
    pub(super) fn count(&self) -> String {
        match self.too_high_by {
            0 => grouped(self.refused),
            too_high_by => format!(
                "{} to {}",
                grouped(self.refused.saturating_sub(too_high_by)),
                grouped(self.refused)
            ),
        }
    }
}
