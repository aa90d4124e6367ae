//! The terminal view of `tollgate top`: its state, its keys and its layout. It does no I/O.

use ratatui::{
    buffer::Buffer,
    layout::{Constraint, Layout, Rect},
    style::{Color, Style},
    termina::event::KeyCode,
    text::{Line, Span},
    widgets::Widget as _,
};
use tollgate_logs::format::printable;

use super::{
    panel::{ALERT, Panel, width},
    snapshot::{Snapshot, format_rate},
};
use crate::{arguments::TopPeriod as Period, command::api_bodies::handoff_lines};

/// The most lines of warnings and of members in the overview.
const MAX_WARNING_LINES: usize = 4;
const MAX_MEMBER_LINES: usize = 4;
/// The rows that Page Up and Page Down scroll.
const PAGE_ROWS: usize = 10;

#[derive(Debug)]
pub(super) struct View {
    snapshot: Snapshot,
    /// The period that `snapshot` covers. It follows `period` at the next refresh.
    shown_period: Period,
    period: Period,
    /// Why the last refresh failed.
    error: Option<String>,
    tab: Tab,
    /// The rows that are scrolled off the top.
    offset: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tab {
    Overview,
    Refused,
    Shadow,
    Busiest,
    Limits,
    Tenants,
    Members,
    Warnings,
}

/// Each tab's name begins with the key that selects it.
const TABS: [(Tab, &str); 8] = [
    (Tab::Overview, "overview"),
    (Tab::Refused, "refused"),
    (Tab::Shadow, "shadow"),
    (Tab::Busiest, "busiest"),
    (Tab::Limits, "limits"),
    (Tab::Tenants, "tenants"),
    (Tab::Members, "members"),
    (Tab::Warnings, "warnings"),
];

impl Period {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::FiveMinutes => "5m",
            Self::FifteenMinutes => "15m",
            Self::Hour => "1h",
        }
    }

    const fn next(self) -> Self {
        match self {
            Self::FiveMinutes => Self::FifteenMinutes,
            Self::FifteenMinutes => Self::Hour,
            Self::Hour => Self::FiveMinutes,
        }
    }
}

impl View {
    /// `snapshot` covers `period`.
    pub(super) fn new(snapshot: Snapshot, period: Period) -> Self {
        Self {
            snapshot,
            shown_period: period,
            period,
            error: None,
            tab: Tab::Overview,
            offset: 0,
        }
    }

    /// The period that the next refresh should request.
    pub(super) const fn period(&self) -> Period {
        self.period
    }

    /// Takes the result of a refresh. After a failure the earlier numbers stay, marked as old.
    pub(super) fn handle_refresh(&mut self, period: Period, result: Result<Snapshot, String>) {
        match result {
            Ok(snapshot) => {
                (self.snapshot, self.shown_period, self.error) = (snapshot, period, None);
            }
            Err(error) => self.error = Some(printable(&error)),
        }
    }

    pub(super) fn handle_key(&mut self, key: KeyCode) {
        let initial = |name: &str| name.chars().next().map(KeyCode::Char);
        if let Some((tab, _)) = TABS.iter().find(|(_, name)| initial(name) == Some(key)) {
            (self.tab, self.offset) = (*tab, 0);
        } else if key == KeyCode::Char('p') {
            self.period = self.period.next();
        } else if key == KeyCode::Down {
            self.offset += 1;
        } else if key == KeyCode::PageDown {
            self.offset += PAGE_ROWS;
        } else if key == KeyCode::Up {
            self.offset = self.offset.saturating_sub(1);
        } else if key == KeyCode::PageUp {
            self.offset = self.offset.saturating_sub(PAGE_ROWS);
        }
    }

    pub(super) fn render(&mut self, area: Rect, buffer: &mut Buffer) {
        let rows = [
            Constraint::Length(1),
            Constraint::Fill(1),
            Constraint::Length(1),
        ];
        let [header, mut body, footer] = Layout::vertical(rows).areas(area);
        let (mut warnings, pauses) = (self.warnings(), self.snapshot.pauses());
        self.header(warnings.len(), pauses.len())
            .render(header, buffer);
        warnings.extend(pauses);
        warnings.extend(self.snapshot.advice());
        let keys = self.footer(["[", "]"]);
        match keys.width() <= usize::from(area.width) + 1 {
            true => keys.render(footer, buffer),
            false => self.footer(["", ""]).render(footer, buffer),
        }
        if let Some(error) = &self.error {
            let text = format!("these numbers are old: {error}; retrying");
            take_lines(&wrap(&text, body.width, ALERT.bold()), &mut body, buffer);
        }
        let (traffic, period) = (&self.snapshot.traffic, self.shown_period.as_str());
        if let Some(summary) = self.snapshot.shadow_summary() {
            take_lines(&wrap(&summary, body.width, Style::new()), &mut body, buffer);
        }
        let panel = match self.tab {
            Tab::Overview => return self.render_overview(&warnings, body, buffer),
            Tab::Warnings => return self.render_warnings(&warnings, body, buffer),
            Tab::Refused => Panel::refused_keys(traffic, period),
            Tab::Shadow => Panel::would_refuse(&traffic.would_refuse),
            Tab::Busiest => Panel::busiest_keys(traffic),
            Tab::Limits => Panel::limits(&self.snapshot, period),
            Tab::Tenants => Panel::tenants(&self.snapshot),
            Tab::Members => Panel::members(&self.snapshot),
        };
        self.offset = (self.offset).min(panel.height().saturating_sub(body.height.into()));
        panel.render(self.offset, body, buffer);
    }

    /// Everything that is wrong or unusual, most urgent first.
    fn warnings(&self) -> Vec<String> {
        let listed = self.snapshot.warnings().into_iter();
        let handoff = handoff_lines(&self.snapshot.cluster);
        let all = listed.chain(handoff).chain(self.snapshot.exclusions());
        all.map(|it| printable(&it)).collect()
    }

    fn header(&self, warnings: usize, pauses: usize) -> Line<'static> {
        let (status, rates) = (&self.snapshot.cluster, self.snapshot.traffic.per_second);
        let health = match warnings {
            _ if self.error.is_some() => Span::styled("no response", ALERT.bold()),
            0 if pauses > 0 => Span::styled(
                format!("{pauses} paused"),
                Style::new().fg(Color::Yellow).bold(),
            ),
            0 => Span::styled("healthy", Style::new().fg(Color::Green).bold()),
            1 => Span::styled("1 warning", ALERT.bold()),
            count => Span::styled(format!("{count} warnings"), ALERT.bold()),
        };
        let numbers = format!(
            "  {} of {} members active  {} checks/s  {} refused/s  via {}",
            status.active(),
            status.members.len(),
            format_rate(rates.checks()),
            format_rate(rates.refused),
            printable(&status.this),
        );
        Line::from(vec![health, numbers.into()])
    }

    fn footer(&self, [open, close]: [&str; 2]) -> Line<'static> {
        let period = format!("period {}", self.period.as_str());
        let has_tenants = !self.snapshot.tenant_rows().is_empty();
        let has_shadow = self.snapshot.shadow_summary().is_some();
        let tabs = TABS
            .into_iter()
            .filter(|(tab, _)| *tab != Tab::Tenants || has_tenants)
            .filter(|(tab, _)| *tab != Tab::Shadow || has_shadow);
        let tabs = tabs.map(|(tab, name)| (name, tab == self.tab));
        let mut spans = Vec::new();
        for (name, is_selected) in [("quit", false)]
            .into_iter()
            .chain(tabs)
            .chain([(&*period, false)])
        {
            let style = if is_selected {
                Style::new().reversed()
            } else {
                Style::new()
            };
            let (key, rest) = name.split_at(1);
            spans.push(Span::styled(
                format!("{open}{key}{close}"),
                style.bold().underlined(),
            ));
            spans.push(Span::styled(rest.to_owned(), style));
            spans.push(" ".into());
        }
        Line::from(spans)
    }

    /// The members get a few lines, and the keys and limits share the rest.
    fn render_overview(&self, warnings: &[String], mut area: Rect, buffer: &mut Buffer) {
        let wrapped = |it: &String| wrap(it, area.width, ALERT);
        let mut lines: Vec<_> = warnings.iter().flat_map(wrapped).collect();
        if lines.len() > MAX_WARNING_LINES {
            lines.truncate(MAX_WARNING_LINES - 1);
            lines.push(Line::styled("… press w for all warnings", ALERT.bold()));
        }
        take_lines(&lines, &mut area, buffer);
        let (traffic, period) = (&self.snapshot.traffic, self.shown_period.as_str());
        let keys = Panel::refused_keys(traffic, period);
        let limits = Panel::limits(&self.snapshot, period);
        let members = Panel::members(&self.snapshot);
        // Each of the three panels has an empty line above it.
        let room = usize::from(area.height).saturating_sub(3);
        let for_members = members
            .height()
            .min(MAX_MEMBER_LINES.max(room / 4))
            .min(room / 3);
        let room = room - for_members;
        let for_keys = keys.height().min(room - limits.height().min(room / 2));
        let for_limits = limits.height().min(room - for_keys);
        let for_members = for_members + room - for_keys - for_limits;
        for (panel, lines) in [
            (keys, for_keys),
            (limits, for_limits),
            (members, for_members),
        ] {
            take(1, &mut area);
            panel.render(0, take(lines, &mut area), buffer);
        }
    }

    fn render_warnings(&mut self, warnings: &[String], mut area: Rect, buffer: &mut Buffer) {
        let mut lines = Vec::new();
        for warning in warnings {
            lines.push(Line::default());
            lines.extend(wrap(warning, area.width, ALERT));
        }
        if lines.is_empty() {
            lines = vec![Line::default(), "no warnings".into()];
        }
        self.offset = (self.offset).min(lines.len().saturating_sub(area.height.into()));
        take_lines(&lines.split_off(self.offset), &mut area, buffer);
    }
}

/// Removes up to `lines` from the top of `area`, and returns them.
fn take(lines: usize, area: &mut Rect) -> Rect {
    let height = u16::try_from(lines).unwrap_or(u16::MAX).min(area.height);
    let taken = Rect { height, ..*area };
    (area.y, area.height) = (area.y + height, area.height - height);
    taken
}

fn take_lines(lines: &[Line<'_>], area: &mut Rect, buffer: &mut Buffer) {
    for (line, row) in lines.iter().zip(take(lines.len(), area).rows()) {
        line.render(row, buffer);
    }
}

/// Breaks a text at spaces, and indents the later lines. A `Paragraph` would not tell how many lines it takes.
fn wrap(text: &str, cells: u16, style: Style) -> Vec<Line<'static>> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if width(line) + width(word) < cells.into() => line.extend([" ", word]),
            Some(_) => lines.push(format!("  {word}")),
            None => lines.push(word.to_owned()),
        }
    }
    (lines.into_iter().map(|it| Line::styled(it, style))).collect()
}

#[cfg(test)]
mod tests {
    use ratatui::{buffer::Buffer, layout::Rect, termina::event::KeyCode};
    use serde_json::{Value, from_value, json};
    use tollgate_api::{ClusterWarnings, body::ClusterTrafficBody};

    use super::{Period, TABS, View};
    use crate::command::api_bodies::tests::cluster;

    /// Twelve members, 80 limits and 20 refused keys.
    fn responses() -> Value {
        let rates = json!({"admitted": 100, "refused": 20, "by_fallback": 0});
        let list =
            |count: u64, item: &dyn Fn(u64) -> Value| (1..=count).map(item).collect::<Value>();
        let ids: Vec<_> = (1..=12).map(|number| format!("n{number}")).collect();
        let limits = list(80, &|it| {
            json!({"policy": format!("p{it}"), "name": "per-ip", "per_second": rates,
                   "total": {"admitted": 9, "refused": it, "by_fallback": 0}})
        });
        let keys = list(20, &|it| {
            let key = format!("user=\u{202e}{it}{}", "界".repeat(64));
            refused_key("p80", &key, 5000 - it, 600_000)
        });
        let mut traffic = json!(ClusterTrafficBody::default());
        traffic["enforced"] = json!({"limits": limits, "hottest": [], "refused_keys": keys});
        traffic["skipped"] =
            json!([{"policy": "api", "name": "per-key", "checks": 1, "share": 1.0}]);
        traffic["per_second"] = rates;
        json!({"cluster": cluster(&ids, 5461), "warnings": ClusterWarnings::default(), "traffic": traffic})
    }

    fn refused_key(policy: &str, key: &str, refused: u64, idle_ms: u64) -> Value {
        json!({"policy": policy, "limit": "per-ip", "key": key, "blocked": false, "tier": {},
               "seen_with": {}, "refused": refused, "idle_ms": idle_ms})
    }

    fn screen(view: &mut View, width: u16, height: u16) -> String {
        let area = Rect::new(0, 0, width, height);
        let mut buffer = Buffer::empty(area);
        view.render(area, &mut buffer);
        let line = |y| {
            (0..width)
                .map(|x| buffer[(x, y)].symbol())
                .collect::<String>()
        };
        let words = |it: String| it.split_whitespace().collect::<Vec<_>>().join(" ");
        (0..height)
            .map(line)
            .map(words)
            .collect::<Vec<_>>()
            .join("\n")
    }

    #[track_caller]
    fn assert_shows(view: &mut View, parts: &[&str]) {
        let screen = screen(view, 80, 24);
        for part in parts {
            assert!(screen.contains(part), "{part:?} in\n{screen}");
        }
    }

    #[test]
    fn the_overview_of_a_large_cluster_fits_80_by_24() {
        let mut view = View::new(from_value(responses()).unwrap(), Period::default());
        assert_shows(
            &mut view,
            &[
                "healthy 12 of 12 members active 120 checks/s",
                "most refused in 5m (1-",
                "user=\\u{202e}1",
                "… p80/per-ip 4 999 10m ago",
                "api/per-key 0.0 0.0 0 100.0 %\np80/per-ip 100 20 80 -",
                "n1 active - -",
                "[q]uit",
                "[p]eriod 5m",
            ],
        );
    }

    #[test]
    fn warnings_replace_healthy_and_have_a_tab() {
        let mut new = responses();
        let down = |it| json!({"kind": "member_down", "members": [], "message": format!("n{it} went down")});
        new["warnings"]["warnings"] = (1..=5).map(down).collect();
        let mut view = View::new(from_value(new).unwrap(), Period::default());
        assert_shows(&mut view, &["5 warnings", "n1 went down", "press w"]);
        assert!(!screen(&mut view, 80, 24).contains("healthy"));
        view.handle_key(KeyCode::Char('w'));
        assert_shows(&mut view, &["n5 went down"]);
    }

    #[test]
    fn shadow_refusals_have_a_line_and_a_tab() {
        let mut responses = responses();
        let limit = responses["traffic"]["enforced"]["limits"][6].clone();
        let key = refused_key("p7", "ip=a", 5, 36_000_000);
        responses["traffic"]["would_refuse"] = json!({"per_second": 2, "total": 7, "limits": [limit], "keys": [key], "unseparated": ["n2"]});
        let mut view = View::new(from_value(responses).unwrap(), Period::default());
        assert_shows(
            &mut view,
            &[
                "would refuse 2.0/s, 7 in 24h; on n2",
                "refused shadow busiest",
                "period 5m",
            ],
        );
        view.handle_key(KeyCode::Char('s'));
        assert_shows(
            &mut view,
            &["all keys p7/per-ip 7\nip=a p7/per-ip 5 10h ago"],
        );
    }

    #[test]
    fn a_limit_that_matches_nothing_has_a_row() {
        let mut responses = responses();
        responses["traffic"]["enforced"]["limits"] = json!([]);
        let unmatched = json!([{"policy": "api", "name": "export", "checks": 762}]);
        responses["warnings"]["unmatched"] = unmatched;
        let mut view = View::new(from_value(responses).unwrap(), Period::Hour);
        assert_shows(
            &mut view,
            &["healthy", "api/export matched 0 of 762", "[p]eriod 1h"],
        );
    }

    #[test]
    fn a_pause_and_the_tenants_fit_80_by_24() {
        let mut responses = responses();
        let pause = json!({"policy": "llm", "limit": "tokens", "key": "", "until_ms": 60_000, "remaining_ms": 29_500});
        responses["warnings"]["pauses"] = json!([pause]);
        let tenant = json!({"tenant": "tenant=acme", "weight": 3, "share": 0.75, "units_per_minute": 90_000, "refused": 27});
        let bucket = json!({"policy": "llm", "limit": "tokens", "key": "", "units_per_minute": 120_000,
                            "capacity": 60_000, "remaining": 1_500, "tenants": [tenant]});
        responses["tenants"] = json!({"buckets": [bucket], "missing": {}});
        let mut view = View::new(from_value(responses).unwrap(), Period::FifteenMinutes);
        let pause = "llm/tokens is paused until 1970-01-01T00:01:00Z, in 30s";
        assert_shows(
            &mut view,
            &[
                "1 paused 12 of 12",
                pause,
                "tenants members warnings period 15m",
            ],
        );
        view.handle_key(KeyCode::Char('t'));
        assert_shows(
            &mut view,
            &["llm/tokens 120 000 1 500 of 60 000\ntenant=acme 3 90 000 27"],
        );
    }

    #[test]
    fn tabs_scroll_to_their_last_row_and_draw_at_any_size() {
        let mut view = View::new(from_value(responses()).unwrap(), Period::default());
        view.handle_key(KeyCode::Char('l'));
        (0..20).for_each(|_| view.handle_key(KeyCode::PageDown));
        assert_shows(
            &mut view,
            &["limit (61-81 of 81)", "p1/per-ip 100 20 1 -\n[q]uit"],
        );
        for (_, name) in TABS {
            view.handle_key(KeyCode::Char(name.chars().next().unwrap()));
            for (width, height) in [(0, 0), (1, 1), (10, 5), (40, 9), (300, 100)] {
                let screen = screen(&mut view, width, height);
                assert!(width < 40 || screen.starts_with("healthy"), "{screen}");
            }
        }
    }

    #[test]
    fn numbers_keep_their_period_until_a_refresh_succeeds() {
        let mut view = View::new(from_value(responses()).unwrap(), Period::default());
        view.handle_key(KeyCode::Char('p'));
        view.handle_refresh(view.period(), Err("connection refused".to_owned()));
        assert_shows(
            &mut view,
            &[
                "no response",
                "old: connection refused",
                "most refused in 5m",
            ],
        );
        view.handle_refresh(Period::FifteenMinutes, Ok(from_value(responses()).unwrap()));
        assert_shows(&mut view, &["healthy", "most refused in 15m"]);
    }
}
