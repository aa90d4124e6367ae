//! Bar charts as inline SVG.
//!
//! A chart stretches to the page's width without scaling its text: horizontal positions are percentages, and vertical
//! ones pixels. Both are integers in hundredths, so a report has the same bytes on every platform. A narrow screen hides
//! the labels of the class `minor`.

use maud::{Html, html};
use tollgate_limit::Nanos;

use crate::{
    backtest::tally::{
        peaks::Bucket,
        timeline::{Step, Timeline},
    },
    format::{format_time, grouped},
};

/// The height of a chart.
const HEIGHT: u64 = 210;
/// The area of the bars. The labels beside it are in the margins that the style sheet sets.
const PLOT_WIDTH: u64 = 100;
const PLOT_HEIGHT: u64 = 130;
const BASELINE: u64 = 162;
/// The distance between two lines of labels.
const LINE: u64 = 14;
/// Hundredths per pixel or percent.
const SCALE: u64 = 100;
/// The most labels on the time axis, and under a histogram.
const MAX_TICKS: u64 = 8;
const MAX_BUCKET_LABELS: u64 = 16;
/// The most labels under a histogram on a narrow screen.
const MAX_NARROW_BUCKET_LABELS: u64 = 8;
/// Round distances between the labels of the time axis, in seconds.
const TICK_SECONDS: [u64; 18] = [
    1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 10_800, 21_600, 43_200, 86_400, 172_800,
    604_800,
];
const SECOND: u64 = 1_000_000_000;

/// Admitted and refused requests over time, as stacked bars.
pub(super) fn timeline(timeline: &Timeline) -> Html {
    let steps = timeline.steps();
    let all = |step: &Step| step.admitted.saturating_add(step.refused);
    let max = round_up(steps.iter().map(all).max().unwrap_or(0));
    let at = |column: u64| {
        let since = timeline.step().as_nanos().saturating_mul(column);
        timeline.start().saturating_add(Nanos::new(since))
    };
    let count = steps.len() as u64;
    let height = |requests| proportion(requests, max, PLOT_HEIGHT);
    chart(
        "Admitted and refused requests over time",
        html! {
            @for level in [max / 2, max] {
                @let y = BASELINE * SCALE - height(level);
                line x1="0" x2="100%" y1=(hundredths(y)) y2=(hundredths(y)) {}
                text x="-6" y=(y / SCALE + 4) text-anchor="end" { (abbreviate(level)) }
            }
            text x="-6" y=(BASELINE + 4) text-anchor="end" { "0" }
            @for (column, step) in (0..).zip(steps) {
                @if all(step) > 0 {
                    g {
                        title {
                            (format_time(at(column))) ": " (grouped(step.admitted)) " admitted, "
                            (grouped(step.refused)) " refused"
                        }
                        @if step.admitted > 0 {
                            (bar("admitted", (column, count), 0, height(step.admitted)))
                        }
                        @if step.refused > 0 {
                            (bar("refused", (column, count), height(step.admitted), height(all(step))))
                        }
                    }
                }
            }
            (time_axis(at(0).as_nanos() / SECOND, at(count).as_nanos() / SECOND))
        },
    )
}

/// Labels at round times from `start` to `end`, in Unix seconds. The date is shown where it changes.
fn time_axis(start: u64, end: u64) -> Html {
    let span = end.saturating_sub(start);
    let round = TICK_SECONDS.into_iter().find(|it| span / it < MAX_TICKS);
    let distance = round.unwrap_or_else(|| (span / 86_400).div_ceil(MAX_TICKS - 1) * 86_400);
    let first = start.next_multiple_of(distance);
    let ticks = (0..MAX_TICKS).map(|number| first + number * distance);
    html! {
        @for (number, tick) in (0_u64..).zip(ticks.take_while(|tick| *tick <= end)) {
            @let x = percentage(proportion(tick - start, span, PLOT_WIDTH));
            @let is_minor = !number.is_multiple_of(2);
            @let stamp = format_time(Nanos::new(tick * SECOND));
            @let time = stamp.get(if distance < 60 { 11..19 } else { 11..16 });
            line x1=(x) x2=(x) y1=(BASELINE) y2=(BASELINE + 5) {}
            text.minor[is_minor] x=(x) y=(BASELINE + LINE + 3) text-anchor="middle" { (time.unwrap_or_default()) }
            // Where the label of a new day is hidden, the next one has its date.
            @let is_new_day = tick == first || tick % 86_400 < distance;
            @if is_new_day || (!is_minor && tick % 86_400 < 2 * distance) {
                text.minor[is_minor].narrow[!is_new_day] x=(x) y=(BASELINE + 2 * LINE + 3) text-anchor="middle" {
                    (stamp.get(..10).unwrap_or_default())
                }
            }
        }
    }
}

/// The histogram of peaks, with a line at `limit`. Heights are logarithmic, so that a single key is visible.
pub(super) fn peaks(histogram: &[Bucket], limit: Option<u64>, axis: &str) -> Html {
    let max = histogram.iter().map(|it| logarithm(it.keys)).max();
    let count = histogram.len() as u64;
    let is_above = |bucket: &Bucket| limit.is_some_and(|limit| bucket.low > limit);
    let label_step = count.div_ceil(MAX_BUCKET_LABELS);
    let narrow_step = if count > MAX_NARROW_BUCKET_LABELS {
        2 * label_step
    } else {
        1
    };
    chart(
        "Keys by peak demand",
        html! {
            @for (column, bucket) in (0_u64..).zip(histogram) {
                @let x = percentage(proportion(column * 2 + 1, count * 2, PLOT_WIDTH));
                @let is_minor = !column.is_multiple_of(narrow_step);
                @let height = proportion(logarithm(bucket.keys), max.unwrap_or(0), PLOT_HEIGHT);
                @if bucket.keys > 0 {
                    g {
                        title { "Peak of " (grouped(bucket.low)) " to " (grouped(bucket.high)) ": " (grouped(bucket.keys)) }
                        (bar(if is_above(bucket) { "refused" } else { "admitted" }, (column, count), 0, height))
                    }
                    text.minor[is_minor && count > MAX_BUCKET_LABELS] x=(x) y=(BASELINE - height / SCALE - 4) text-anchor="middle" { (abbreviate(bucket.keys)) }
                }
                @if column.is_multiple_of(label_step) {
                    text.minor[is_minor] x=(x) y=(BASELINE + LINE) text-anchor="middle" { (abbreviate(bucket.low)) }
                    @if bucket.high > bucket.low {
                        text.minor[is_minor] x=(x) y=(BASELINE + 2 * LINE - 2) text-anchor="middle" { "to " (abbreviate(bucket.high)) }
                    }
                }
            }
            text x="50%" y=(HEIGHT - 4) text-anchor="middle" { (axis) }
            @if let Some(limit) = limit {
                @let within = histogram.iter().filter(|bucket| !is_above(bucket)).count() as u64;
                @let x = percentage(proportion(within, count, PLOT_WIDTH));
                @let (beside, anchor) = if within * 2 > count { (-5, "end") } else { (5, "start") };
                g.limit {
                    line x1=(x) x2=(x) y1="2" y2=(BASELINE) {}
                    text x=(x) dx=(beside) y="11" text-anchor=(anchor) { "limit: " (grouped(limit)) }
                }
            }
        },
    )
}

fn chart(label: &str, content: Html) -> Html {
    html! {
        svg height=(HEIGHT) role="img" aria-label=(label) {
            line x1="0" x2="100%" y1=(BASELINE) y2=(BASELINE) {}
            (content)
        }
    }
}

/// The bar in column `column` of `columns`, between two heights. It is at least one pixel high.
fn bar(class: &str, (column, columns): (u64, u64), bottom: u64, top: u64) -> Html {
    let [left, right] = [column, column + 1].map(|it| proportion(it, columns, PLOT_WIDTH));
    // Leave a tenth of the column as a gap.
    let margin = (right - left) / 20;
    let top = top.max(bottom + SCALE);
    html! {
        rect class=(class) x=(percentage(left + margin)) width=(percentage(right - left - 2 * margin))
            y=(hundredths(BASELINE * SCALE - top)) height=(hundredths(top - bottom)) {}
    }
}

/// `part / whole` of `length`, in hundredths; at most all of it.
fn proportion(part: u64, whole: u64, length: u64) -> u64 {
    let scaled =
        u128::from(part.min(whole)) * u128::from(length * SCALE) / u128::from(whole.max(1));
    u64::try_from(scaled).unwrap_or(length * SCALE)
}

/// One plus the binary logarithm, in eighths; 0 for 0.
fn logarithm(count: u64) -> u64 {
    // The eighth power of up to 16 bits fits in 128.
    let dropped = count.bit_width().saturating_sub(16);
    let eighths = u128::from(count >> dropped).pow(8).checked_ilog2();
    eighths.map_or(0, |eighths| u64::from(8 + eighths + 8 * dropped))
}

/// The top of an axis: a round, even number that is not below `max`.
fn round_up(max: u64) -> u64 {
    let unit = 10_u64.pow(max.max(1).ilog10()).max(2);
    max.max(1).checked_next_multiple_of(unit).unwrap_or(max)
}

fn hundredths(length: u64) -> String {
    format!("{}.{:02}", length / SCALE, length % SCALE)
}

fn percentage(length: u64) -> String {
    format!("{}%", hundredths(length))
}

/// Shortens a number of five or more digits, rounding down: 8 191, 16k, 1 048k, 33M.
fn abbreviate(mut number: u64) -> String {
    let mut units = ["", "k", "M", "G", "T", "P", "E"].into_iter();
    while number >= 10_000 {
        number /= 1000;
        units.next();
    }
    format!("{}{}", grouped(number), units.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::{MAX_TICKS, SECOND, time_axis};

    #[test]
    fn a_time_axis_of_any_length_has_a_few_round_labels() {
        for span in [1, 7, 59, 3600, 86_399, 5_000_000, u64::MAX / SECOND - 77] {
            let ticks = time_axis(77, 77 + span)
                .into_string()
                .matches("<line")
                .count() as u64;
            assert!((2..=MAX_TICKS).contains(&ticks), "{span}: {ticks}");
        }
        let day = time_axis(80_000, 100_000).into_string();
        for label in [">23:00<", ">00:00<", ">1970-01-01<", ">1970-01-02<"] {
            let wide = day.split("<text").filter(|it| !it.contains("narrow"));
            assert_eq!(
                wide.filter(|it| it.contains(label)).count(),
                1,
                "{label}: {day}"
            );
        }
    }
}
