//! Progress indicators on standard error. They are hidden unless it is a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{MissedTickBehavior, interval};

/// How often a spinner is redrawn.
const INTERVAL: Duration = Duration::from_millis(200);

/// A spinner that is cleared when dropped. [`set_total`] turns it into a bar.
pub(crate) fn start(message: &'static str) -> ProgressBar {
    ProgressBar::new_spinner()
        .with_message(message)
        .with_finish(ProgressFinish::AndClear)
}

/// Restarts `progress` as a bar of `total` steps.
pub(crate) fn set_total(progress: &ProgressBar, total: u64) {
    progress.set_length(total);
    progress.reset();
    if let Ok(style) = ProgressStyle::with_template("{msg} {wide_bar} {percent}% ({eta} left)") {
        progress.set_style(style);
    }
}

/// Shows a spinner with the current `message` until `work` is done.
pub(crate) async fn shown<T>(work: impl Future<Output = T>, message: impl Fn() -> String) -> T {
    let spinner = start("");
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
