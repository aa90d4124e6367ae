//! Counts admitted and refused requests over time, in about [`MAX_STEPS`] equal steps at most.

use tollgate_limit::Nanos;

const MAX_STEPS: u64 = 240;
/// Round step lengths, in seconds.
const STEP_SECONDS: [u64; 19] = [
    1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, 86_400,
    604_800,
];

/// A histogram of requests over time.
#[derive(Clone, Debug)]
pub(crate) struct Timeline {
    start: Nanos,
    step: Nanos,
    steps: Vec<Step>,
}

/// The requests of one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) admitted: u64,
    pub(crate) refused: u64,
}

impl Timeline {
    /// Chooses an epoch-aligned step for requests from `first` to `last`.
    pub(crate) fn new(first: Nanos, last: Nanos) -> Self {
        let span = last.saturating_sub(first).as_nanos();
        let fits =
            |seconds: &u64| span / Nanos::from_millis(seconds * 1000).as_nanos() < MAX_STEPS - 1;
        let step = match STEP_SECONDS.iter().find(|seconds| fits(seconds)) {
            Some(seconds) => Nanos::from_millis(seconds * 1000),
            None => Nanos::new(span.div_ceil(MAX_STEPS - 1)),
        };
        let nanos = step.as_nanos().max(1);
        Self {
            start: Nanos::new(first.as_nanos() / nanos * nanos),
            step,
            steps: Vec::new(),
        }
    }

    pub(crate) fn count(&mut self, now: Nanos, is_admitted: bool) {
        let step = now.saturating_sub(self.start).as_nanos() / self.step.as_nanos().max(1);
        let step = usize::try_from(step.min(MAX_STEPS)).unwrap_or(0);
        if self.steps.len() <= step {
            self.steps.resize(step.saturating_add(1), Step::default());
        }
        if let Some(step) = self.steps.get_mut(step) {
            step.admitted += u64::from(is_admitted);
            step.refused += u64::from(!is_admitted);
        }
    }

    /// When the first step starts.
    pub(crate) const fn start(&self) -> Nanos {
        self.start
    }

    /// The length of a step.
    pub(crate) const fn step(&self) -> Nanos {
        self.step
    }

    /// The steps up to the last one with a request.
    pub(crate) fn steps(&self) -> &[Step] {
        &self.steps
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::{MAX_STEPS, Step, Timeline};

    #[test]
    fn steps_are_aligned_and_hold_everything() {
        let seconds = |seconds: u64| Nanos::from_millis(seconds * 1000);
        let mut timeline = Timeline::new(seconds(86_399), seconds(86_399 + 3600));
        assert_eq!(
            (timeline.start(), timeline.step()),
            (seconds(86_370), seconds(30))
        );
        timeline.count(seconds(86_399), true);
        timeline.count(seconds(86_400), false);
        timeline.count(seconds(86_415), true);
        assert_eq!(timeline.steps().len(), 2);
        let second = Step {
            admitted: 1,
            refused: 1,
        };
        assert_eq!(timeline.steps()[1], second);
    }

    #[test]
    fn any_span_has_few_steps() {
        for (first, last) in [
            (0, 0),
            (7, 7),
            (0, u64::MAX),
            (u64::MAX, u64::MAX),
            (u64::MAX - 1, u64::MAX),
        ] {
            let mut timeline = Timeline::new(Nanos::new(first), Nanos::new(last));
            timeline.count(Nanos::new(first), true);
            timeline.count(Nanos::new(last), false);
            assert!(timeline.steps().len() as u64 <= MAX_STEPS + 1);
            let all: u64 = timeline
                .steps()
                .iter()
                .map(|step| step.admitted + step.refused)
                .sum();
            assert_eq!(all, 2);
        }
    }
}
