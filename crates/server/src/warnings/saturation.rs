//! Advises more workers while a node's only thread has no time to spare.

use std::time::Duration;

use tokio::time::sleep;
use tollgate_wire::peer::health::{Finding, MEMBERS, WarningKind};

const INTERVAL: Duration = Duration::from_secs(10);

/// Passes on the finding of each interval, until `set_finding` returns false. `busy` is the thread's working time so far.
pub(crate) async fn watch(
    busy: impl Fn() -> Duration,
    set_finding: impl Fn(Option<Finding>) -> bool,
) {
    loop {
        let busy_before = busy();
        sleep(INTERVAL).await;
        let is_saturated = busy().saturating_sub(busy_before) >= INTERVAL * 9 / 10;
        if !set_finding(is_saturated.then(finding)) {
            return;
        }
    }
}

fn finding() -> Finding {
    WarningKind::Saturated.finding(format!(
        "the one worker of {MEMBERS} was busy for over 90% of the last 10 s, so checks queue; \
         set `workers` to the number of CPUs, or add CPUs or nodes"
    ))
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, time::Duration};

    #[tokio::test(start_paused = true)]
    async fn the_advice_lasts_while_the_thread_is_nine_tenths_busy() {
        let found = RefCell::new(Vec::new());
        let busy_so_far = [0, 8_900, 18_000, 28_000, 28_100];
        // Each interval is read at both ends.
        let readings = RefCell::new(0_usize);

        super::watch(
            || {
                let reading = readings.replace_with(|count| *count + 1);
                Duration::from_millis(busy_so_far[reading.div_ceil(2)])
            },
            |finding| {
                found.borrow_mut().push(finding.is_some());
                found.borrow().len() < 4
            },
        )
        .await;
        assert_eq!(found.into_inner(), [false, true, true, false]);
    }
}
