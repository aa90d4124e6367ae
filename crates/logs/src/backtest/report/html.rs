//! Renders a report as a self-contained HTML page, without scripts or external resources.
//!
//! `maud` escapes all text. Only the built-in style sheet is inserted unescaped.

mod chart;

use maud::{DOCTYPE, Html, html};

use super::{LimitSnapshot, PeakReport, PolicyReport, Report, TENANT_HEADINGS};
use crate::format::{format_duration, grouped, per_period, percent, printable, requests};

const STYLE: &str = concat!(
    include_str!("html/theme.css"),
    include_str!("html/style.css")
);

impl Report {
    /// Renders the report as a self-contained HTML page.
    pub fn html(&self) -> String {
        html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    meta name="color-scheme" content="light dark";
                    title { "Backtest report" }
                    style { (Html::from_already_escaped_const(STYLE)) }
                }
                body {
                    h1 { "Backtest report" }
                    @for policy in &self.policies { p.answer { (unbroken(&policy.answer())) } }
                    (self.table())
                    (self.log_and_notes())
                    @for (policy, limit) in self.ranked_limits() {
                        (limit.section(policy, self.has_costs))
                    }
                }
            }
        }
        .into_string()
    }

    fn log_and_notes(&self) -> Html {
        let log = &self.log;
        html! {
            p.muted { (requests(log.requests)) " from " (log.from) " to " (log.to) " (" (log.form) ")" }
            @if log.unreadable > 0 {
                p { "Unreadable lines: " (grouped(log.unreadable)) }
                ul { @for fault in &log.faults { li { (fault) } } }
            }
            @for note in self.attribute_warnings.iter().cloned().chain(self.notes()) { p.note { (note) } }
        }
    }

    fn table(&self) -> Html {
        let has_shadow = self.has_shadow();
        html! {
            table.limits {
                tr {
                    th { "limit" } th { "algorithm" } th.n { "size" } th.n { "window" }
                    th.n { "admitted" } th.n { "refused" }
                    @if has_shadow { th.n { "would refuse" } }
                    th.n { "share" }
                    @if self.has_costs { th.n { "admitted units" } th.n { "refused units" } }
                }
                @for (policy, limit) in self.ranked_limits() {
                    tr {
                        td.name { (policy.name) "/" (limit.name) } td.name { (limit.algorithm) }
                        (number("size", &limit.size()))
                        (number("window", &format_duration(limit.window)))
                        (number("admitted", &grouped(limit.admitted)))
                        (number("refused", &grouped(limit.refused - limit.would_refuse)))
                        @if has_shadow { (number("would refuse", &grouped(limit.would_refuse))) }
                        (number("share", &percent(limit.refused_share)))
                        @if self.has_costs {
                            (number("admitted units", &grouped(limit.admitted_units)))
                            (number("refused units", &grouped(limit.refused_units)))
                        }
                    }
                }
            }
        }
    }
}

impl LimitSnapshot {
    fn section(&self, policy: &PolicyReport, has_costs: bool) -> Html {
        html! {
            section {
                h2 { (policy.name) "/" (self.name) }
                @match &self.busiest_minute {
                    None => p { "Applies to no request" (self.unused_reason()) "." }
                    Some(busiest) => {
                        (self.size_table())
                        p { "Busiest minute: " (busiest.start) ", " (requests(busiest.requests)) "." }
                        figure {
                            figcaption {
                                "Requests " (per_period(self.timeline.step())) ": "
                                span.admitted { "admitted" } " and " span.refused { (self.refused_heading()) }
                                ". Times are in UTC."
                            }
                            (chart::timeline(&self.timeline))
                        }
                        @for peak in &self.peaks { (peak.section(has_costs)) }
                        (self.tenant_table())
                        (self.refused_keys())
                    }
                }
            }
        }
    }

    fn size_table(&self) -> Html {
        html! {
            table.sizes {
                tr { @for heading in self.size_headings() { th.n { (heading) } } }
                @for row in self.sizes() {
                    tr { @for cell in row { td.n { (cell) } } }
                }
            }
        }
    }

    fn tenant_table(&self) -> Html {
        let [first, labels @ ..] = TENANT_HEADINGS;
        html! {
            @if !self.tenants.is_empty() {
                table.limits {
                    tr { th { (first) } @for label in labels { th.n { (label) } } }
                    @for [name, cells @ ..] in self.tenant_rows() {
                        tr {
                            td.name { (printable(&name)) }
                            @for (label, cell) in labels.iter().zip(&cells) { (number(label, cell)) }
                        }
                    }
                }
            }
        }
    }

    fn refused_keys(&self) -> Html {
        let asked_for = self.asked_for();
        html! {
            @if !self.most_refused.is_empty() {
                table.keys {
                    tr {
                        th { "most refused" } th.n { (self.refused_title()) }
                        @if !asked_for.is_empty() { th { "asked for" } }
                    }
                    @for (index, key) in self.most_refused.iter().enumerate() {
                        tr {
                            td { (printable(&key.name())) } td.n { (key.count()) }
                            @if let Some(text) = asked_for.get(index) { td { (text) } }
                        }
                    }
                }
            }
        }
    }
}

impl PeakReport {
    fn section(&self, has_costs: bool) -> Html {
        let unit = if has_costs { "units" } else { "requests" };
        let axis = format!("a key's peak, in {unit} {}", per_period(self.period));
        html! {
            p.advice { (unbroken(&self.describe(has_costs))) "." }
            @if self.keys > 1 { figure {
                figcaption {
                    @if self.exact { "Keys" } @else { "Sampled keys" }
                    " by peak demand, on a logarithmic scale"
                    @if self.limit.is_some() {
                        ": " span.admitted { "within" } " and " span.refused { "above" } " the limit"
                    }
                    "."
                }
                (chart::peaks(&self.histogram, self.limit, &axis))
            } }
        }
    }
}

/// A cell of the table of limits. A narrow screen hides the headings, and shows `label` above the number.
fn number(label: &str, text: &str) -> Html {
    html! { td.n data-label=(label) { (text) } }
}

/// Keeps a line from breaking inside a number of the sentence, such as `10 000` or `4.56 %`.
fn unbroken(sentence: &str) -> Html {
    let is_in_number = |word: &str| word.starts_with(|it: char| it.is_ascii_digit() || it == '%');
    let words: Vec<_> = sentence.split(' ').collect();
    let runs = words.chunk_by(|one, next| {
        is_in_number(one) && is_in_number(next) && !one.ends_with([':', ','])
    });
    html! {
        @for (at, run) in runs.enumerate() {
            @if at > 0 { " " }
            @if run.len() > 1 { span.number { (run.join(" ")) } } @else { (run.join(" ")) }
        }
    }
}
