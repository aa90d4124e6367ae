//! The tables of the terminal view. Each fits the area that it is given.

use std::{cmp::Reverse, collections::BTreeMap};

use ratatui::{
    buffer::Buffer,
    layout::Rect,
    style::{Color, Style},
    text::Line,
    widgets::{Row, Table, Widget as _},
};
use tollgate_api::body::{
    ClusterTrafficBody, KeyTrafficBody, LimitTrafficBody, RatesBody, RefusedKeyBody,
    WouldRefuseBody,
};
use tollgate_logs::format::{grouped, printable};

use super::snapshot::{Snapshot, TENANT_HEADINGS, WOULD_REFUSE_HEADING, format_rate};

/// The colour of refusals and problems.
pub(super) const ALERT: Style = Style::new().fg(Color::Red);
const COLUMN_SPACING: u16 = 2;
/// A text column is never shortened to fewer cells.
const MIN_TEXT_WIDTH: usize = 8;

#[derive(Debug)]
pub(super) struct Panel {
    /// The first heading is the panel's title.
    headings: Vec<String>,
    /// The number of leading columns with text. The others have numbers.
    text_columns: usize,
    rows: Vec<Vec<Cell>>,
    /// Shown if there are no rows.
    placeholder: &'static str,
}

#[derive(Debug)]
struct Cell {
    text: String,
    style: Style,
}

impl Panel {
    pub(super) fn refused_keys(traffic: &ClusterTrafficBody, period: &str) -> Self {
        const NONE: &str = "no key was refused";
        let keys = &traffic.enforced.refused_keys;
        let rows = keys.iter().map(|it| refused_key_row(it, true));
        let title = format!("most refused in {period}");
        Self::new(&[&title, "limit", "refused", "last"], 2, rows, NONE)
    }

    /// What each limit in shadow mode would refuse, followed by the keys.
    pub(super) fn would_refuse(WouldRefuseBody { limits, keys, .. }: &WouldRefuseBody) -> Self {
        let limits = limits.iter().map(|limit| {
            vec![
                Cell::new("all keys"),
                Cell::limit(&limit.policy, &limit.name),
                Cell::new(&grouped(limit.total.refused)),
            ]
        });
        let rows = limits.chain(keys.iter().map(|key| refused_key_row(key, false)));
        let headings = ["in shadow mode", "limit", WOULD_REFUSE_HEADING, "last"];
        Self::new(&headings, 2, rows, "no key would have been refused")
    }

    pub(super) fn busiest_keys(traffic: &ClusterTrafficBody) -> Self {
        Self::key_rates(
            "busiest, last 10 to 20 s",
            &traffic.enforced.hottest,
            "no key was checked twice",
        )
    }

    fn key_rates(title: &str, keys: &[KeyTrafficBody], placeholder: &'static str) -> Self {
        let rows = keys.iter().map(|it| {
            vec![
                Cell::key(&it.key),
                Cell::limit(&it.policy, &it.limit),
                Cell::new(&format_rate(it.checks_per_second)),
                Cell::refused_rate(it.refused_per_second),
            ]
        });
        let headings = [title, "limit", "checks/s", "refused/s"];
        Self::new(&headings, 2, rows, placeholder)
    }

    /// The limits by refusals. Of those that skipped all their checks, one comes first and the others follow. Those that
    /// match nothing are last.
    pub(super) fn limits(snapshot: &Snapshot, period: &str) -> Self {
        let traffic = &snapshot.traffic;
        let unmatched = snapshot.unmatched().map(|limit| {
            let mut cells = vec![
                Cell::limit(&limit.policy, &limit.name),
                Cell::new(&format!("matched 0 of {}", grouped(limit.checks))),
            ];
            cells.extend(["-"; 3].map(Cell::new));
            cells
        });
        let row = |limit: &LimitTrafficBody, share: Option<f64>| {
            let skipped = share.map_or_else(|| "-".to_owned(), |it| format!("{:.1} %", it * 100.0));
            vec![
                Cell::limit(&limit.policy, &limit.name),
                Cell::new(&format_rate(limit.per_second.admitted)),
                Cell::refused_rate(limit.per_second.refused),
                Cell::new(&grouped(limit.total.refused)).alert_if(limit.total.refused > 0),
                Cell::new(&skipped).alert_if(share.is_some_and(|it| it >= 1.0)),
            ]
        };
        let mut skipped: BTreeMap<_, _> = (traffic.skipped.iter())
            .map(|it| ((&it.policy, &it.name), it.share))
            .collect();
        let mut limits: Vec<_> = traffic.enforced.limits.iter().collect();
        limits.sort_by_key(|it| Reverse((it.total.refused, it.total.admitted)));
        let decided: Vec<_> = (limits.into_iter())
            .map(|it| row(it, skipped.remove(&(&it.policy, &it.name))))
            .collect();
        let mut only_skipped = skipped.into_iter().map(|((policy, name), share)| {
            let limit = LimitTrafficBody {
                policy: policy.clone(),
                name: name.clone(),
                ..LimitTrafficBody::default()
            };
            row(&limit, Some(share))
        });
        let refused = format!("refused in {period}");
        let headings = ["limit", "admitted/s", "refused/s", &refused, "skipped"];
        let first = only_skipped.next().into_iter();
        Self::new(
            &headings,
            1,
            first.chain(decided).chain(only_skipped).chain(unmatched),
            "no checks",
        )
    }

    pub(super) fn tenants(snapshot: &Snapshot) -> Self {
        let rows = snapshot.tenant_rows().into_iter();
        let rows = rows.map(|row| row.iter().map(|text| Cell::new(text)).collect());
        Self::new(
            &TENANT_HEADINGS,
            1,
            rows,
            "no tenant has used a shared budget lately",
        )
    }

    /// The unreachable members, then the others.
    pub(super) fn members(
        Snapshot {
            cluster, traffic, ..
        }: &Snapshot,
    ) -> Self {
        let mut members: Vec<_> = cluster.members.iter().collect();
        members.sort_by_key(|it| (it.reachable, it.id.len(), &it.id));
        let rows = members.into_iter().map(|member| {
            let own = traffic.members.iter().find(|it| it.id == member.id);
            let rate = |of: fn(RatesBody) -> f64| {
                Cell::new(&own.map_or_else(|| "-".to_owned(), |it| format_rate(of(it.per_second))))
            };
            vec![
                Cell::new(&member.id),
                match member.reachable {
                    true => Cell::new(member.phase.as_str()),
                    false => Cell::new("unreachable").alert_if(true),
                },
                rate(RatesBody::checks),
                rate(|it| it.refused),
            ]
        });
        let headings = ["member", "state", "checks/s", "refused/s"];
        Self::new(&headings, 2, rows, "no members")
    }

    fn new(
        headings: &[&str],
        text_columns: usize,
        rows: impl Iterator<Item = Vec<Cell>>,
        placeholder: &'static str,
    ) -> Self {
        Self {
            headings: headings.iter().map(|it| (*it).to_owned()).collect(),
            text_columns,
            rows: rows.collect(),
            placeholder,
        }
    }

    /// The lines that the headings and all rows take.
    pub(super) fn height(&self) -> usize {
        1 + self.rows.len().max(1)
    }

    /// Draws the rows from `offset` on. The title says which they are if some do not fit.
    pub(super) fn render(&self, offset: usize, area: Rect, buffer: &mut Buffer) {
        let room = usize::from(area.height).saturating_sub(1);
        let shown: Vec<_> = self.rows.iter().skip(offset).take(room).collect();
        let mut headings: Vec<_> = self.headings.iter().map(|it| Cell::new(it)).collect();
        if let Some(title) = headings
            .first_mut()
            .filter(|_| shown.len() < self.rows.len())
        {
            let (last, all) = (offset + shown.len(), self.rows.len());
            title.text = format!("{} ({}-{last} of {all})", title.text, offset + 1);
        }
        let widths = self.widths(&headings, &shown, area.width);
        let row = |cells: &[Cell]| {
            let columns = cells.iter().zip(&widths).enumerate();
            Row::new(columns.map(|(column, (cell, width))| {
                let line = Line::styled(shorten(&cell.text, *width), cell.style);
                match column < self.text_columns {
                    true => line,
                    false => line.right_aligned(),
                }
            }))
        };
        let lengths = widths
            .iter()
            .map(|it| u16::try_from(*it).unwrap_or(u16::MAX));
        Table::new(shown.iter().map(|it| row(it)), lengths)
            .header(row(&headings).style(Style::new().reversed()))
            .column_spacing(COLUMN_SPACING)
            .render(area, buffer);
        if let Some(line) = area.rows().nth(1).filter(|_| self.rows.is_empty()) {
            Line::styled(self.placeholder, Style::new().dim()).render(line, buffer);
        }
    }

    /// Column widths that fill `total`. The widest text column is shortened first, and numbers never are.
    fn widths(&self, headings: &[Cell], rows: &[&Vec<Cell>], total: u16) -> Vec<usize> {
        let natural = |(column, heading): (usize, &Cell)| {
            let cells = rows.iter().filter_map(|it| it.get(column)).chain([heading]);
            cells.map(|it| width(&it.text)).max().unwrap_or(0)
        };
        let mut widths: Vec<_> = headings.iter().enumerate().map(natural).collect();
        let gaps = usize::from(COLUMN_SPACING) * widths.len().saturating_sub(1);
        let room = usize::from(total).saturating_sub(gaps);
        let needed: usize = widths.iter().sum();
        for _ in room..needed {
            let widest = widths.iter_mut().take(self.text_columns).max();
            if let Some(widest) = widest.filter(|it| **it > MIN_TEXT_WIDTH) {
                *widest -= 1;
            }
        }
        if let Some(last_text) = widths.iter_mut().take(self.text_columns).next_back() {
            *last_text += room.saturating_sub(needed);
        }
        widths
    }
}

impl Cell {
    /// Escapes the text, because callers choose keys and the names of inline limits.
    fn new(text: &str) -> Self {
        Self {
            text: printable(text),
            style: Style::new(),
        }
    }

    fn key(key: &str) -> Self {
        Self::new(if key.is_empty() { "all callers" } else { key })
    }

    /// The name that `--limit` takes. Inline limits have no policy.
    fn limit(policy: &str, name: &str) -> Self {
        match policy.is_empty() || policy.starts_with('(') {
            true => Self::new(name),
            false => Self::new(&format!("{policy}/{name}")),
        }
    }

    fn refused_rate(rate: f64) -> Self {
        Self::new(&format_rate(rate)).alert_if(rate > 0.0)
    }

    const fn alert_if(mut self, is_alert: bool) -> Self {
        if is_alert {
            self.style = ALERT;
        }
        self
    }
}

fn refused_key_row(key: &RefusedKeyBody, is_enforced: bool) -> Vec<Cell> {
    vec![
        Cell::key(&key.key),
        Cell::limit(&key.policy, &key.limit),
        Cell::new(&grouped(key.refused)).alert_if(is_enforced),
        Cell::new(&match key.idle_ms / 1_000 {
            0..10 => "now".to_owned(),
            seconds @ 10..60 => format!("{seconds}s ago"),
            seconds @ 7_200.. => format!("{}h ago", seconds / 3_600),
            seconds => format!("{}m ago", seconds / 60),
        }),
    ]
}

/// The number of terminal cells that the text takes.
pub(super) fn width(text: &str) -> usize {
    Line::raw(text).width()
}

/// Ends a text that exceeds `cells` with an ellipsis, so that part of a key is not taken for all of it.
fn shorten(text: &str, cells: usize) -> String {
    let mut text = text.to_owned();
    if width(&text) > cells {
        while width(&text) >= cells && text.pop().is_some() {}
        text.push('…');
    }
    text
}
