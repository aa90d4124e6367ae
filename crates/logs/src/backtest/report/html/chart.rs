//! Bar charts as inline SVG.
//!
//! Lengths are integers in hundredths of an SVG unit, so a report has the same bytes on every platform.

use maud::{Markup, html};
use tollgate_limit::Nanos;

use crate::{
    backtest::tally::timeline::{Step, Timeline},
    format::{format_time, grouped},
};

/// The width and height of a chart, and the height of its tallest bar.
const WIDTH: u64 = 720;
const HEIGHT: u64 = 170;
const BAR_HEIGHT: u64 = 130;
/// The margin above the bars, which holds the label of the maximum.
const TOP: u64 = 18;
/// Hundredths per SVG unit.
const SCALE: u64 = 100;

/// Admitted and refused requests over time, as stacked bars.
pub(super) fn timeline(timeline: &Timeline) -> Markup {
    let steps = timeline.steps();
    let all = |step: &Step| step.admitted.saturating_add(step.refused);
    let max = steps.iter().map(all).max().unwrap_or(0);
    let at = |column: u64| {
        let since = timeline.step().as_nanos().saturating_mul(column);
        format_time(timeline.start().saturating_add(Nanos::new(since)))
    };
    let count = steps.len() as u64;
    chart(
        max,
        html! {
            @for (column, step) in (0..).zip(steps) {
                @if all(step) > 0 {
                    g {
                        title {
                            (at(column)) ": " (grouped(step.admitted)) " admitted, " (grouped(step.refused))
                            " refused"
                        }
                        (bar("admitted", (column, count), (0, step.admitted), max))
                        (bar("refused", (column, count), (step.admitted, step.refused), max))
                    }
                }
            }
            text x="0" y=(HEIGHT - 4) { (at(0)) }
            text x=(WIDTH) y=(HEIGHT - 4) text-anchor="end" { (at(count)) }
        },
    )
}

/// The histogram of peaks. Buckets above `capacity` have the colour of refusals.
pub(super) fn peaks(histogram: &[u64], capacity: Option<u64>) -> Markup {
    let max = histogram.iter().copied().max().unwrap_or(0);
    let count = histogram.len() as u64;
    let middle = |column: u64| hundredths((column * 2 + 1) * WIDTH * SCALE / (count * 2).max(1));
    chart(
        max,
        html! {
            @for (column, keys) in (0_u64..).zip(histogram) {
                @let (low, high) = bucket_range(column);
                @let class = if capacity.is_some_and(|capacity| low > capacity) { "refused" } else { "admitted" };
                g {
                    title { (grouped(*keys)) " keys peak at " (grouped(low)) " to " (grouped(high)) }
                    (bar(class, (column, count), (0, *keys), max))
                }
                text x=(middle(column)) y=(HEIGHT - 4) text-anchor="middle" { (abbreviate(low)) }
            }
        },
    )
}

fn chart(max: u64, content: Markup) -> Markup {
    let baseline = TOP + BAR_HEIGHT;
    html! {
        svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } role="img" {
            line x1="0" y1=(TOP) x2=(WIDTH) y2=(TOP) {}
            line x1="0" y1=(baseline) x2=(WIDTH) y2=(baseline) {}
            text x="0" y=(TOP - 5) { (grouped(max)) }
            (content)
        }
    }
}

/// The bar in column `column` of `columns`, from `from` to `from + length` on a scale that ends at `max`.
fn bar(class: &str, (column, columns): (u64, u64), (from, length): (u64, u64), max: u64) -> Markup {
    let left_edge = |column: u64| WIDTH * SCALE * column / columns.max(1);
    let (left, right) = (left_edge(column), left_edge(column + 1));
    // Leave a tenth of the column as a gap.
    let width = (right - left) * 9 / 10;
    let (bottom, top) = (
        bar_height(from, max),
        bar_height(from.saturating_add(length), max),
    );
    html! {
        @if length > 0 {
            rect class=(class) x=(hundredths(left)) width=(hundredths(width))
                y=(hundredths((TOP + BAR_HEIGHT) * SCALE - top)) height=(hundredths((top - bottom).max(SCALE / 2))) {}
        }
    }
}

/// The height of `count` on a scale that ends at `max`, in hundredths.
fn bar_height(count: u64, max: u64) -> u64 {
    let height = u128::from(count) * u128::from(BAR_HEIGHT * SCALE) / u128::from(max.max(1));
    u64::try_from(height)
        .unwrap_or(BAR_HEIGHT * SCALE)
        .min(BAR_HEIGHT * SCALE)
}

fn hundredths(length: u64) -> String {
    format!("{}.{:02}", length / SCALE, length % SCALE)
}

/// The smallest and largest number with this many binary digits.
fn bucket_range(digits: u64) -> (u64, u64) {
    match digits {
        0 => (0, 0),
        1..=63 => (1 << (digits - 1), (1 << digits) - 1),
        _ => (1 << 63, u64::MAX),
    }
}

/// Abbreviates a power of two: 512, 4k, 2M.
fn abbreviate(number: u64) -> String {
    for (unit, name) in [
        (1_u64 << 40, "T"),
        (1 << 30, "G"),
        (1 << 20, "M"),
        (1 << 10, "k"),
    ] {
        if number >= unit {
            return format!("{}{name}", number / unit);
        }
    }
    number.to_string()
}
