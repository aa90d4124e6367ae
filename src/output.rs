//! Terminal output: results go to standard output, and notes and progress to standard error.
//!
//! Progress is hidden unless standard error is a terminal.

use std::{
    fmt,
    io::{self, Write as _},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressFinish};
use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval};

/// Writes one line to standard output.
pub(crate) fn line(text: impl fmt::Display) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{text}")?;
    out.flush()
}

/// Writes one line of JSON to standard output.
pub(crate) fn json(value: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_string(value).map_err(io::Error::other)?;
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        // JSON allows these in a string, but a terminal or a reader of lines would act on them.
        match tollgate_logs::format::is_unprintable(character) {
            true => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
            false => escaped.push(character),
        }
    }
    line(escaped)
}

/// Writes one line to standard error. A failure is ignored, since it could not be reported.
pub(crate) fn note(text: impl fmt::Display) {
    drop(writeln!(io::stderr().lock(), "{text}"));
}

/// How often a spinner is redrawn.
const INTERVAL: Duration = Duration::from_millis(200);

/// A spinner that is cleared when dropped.
pub(crate) fn spinner(message: &'static str) -> ProgressBar {
    ProgressBar::new_spinner()
        .with_message(message)
        .with_finish(ProgressFinish::AndClear)
}

/// Shows a spinner with the current `message` until `work` is done.
pub(crate) async fn with_spinner<T>(
    work: impl Future<Output = T>,
    message: impl Fn() -> String,
) -> T {
    let spinner = spinner("");
    let mut work = std::pin::pin!(work);
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            done = &mut work => return done,
            _ = ticks.tick(), if !spinner.is_hidden() => {
                spinner.set_message(message());
                spinner.tick();
            }
        }
    }
}
