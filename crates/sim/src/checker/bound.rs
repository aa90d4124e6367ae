//! P1, P2 and P12: no window holds more admissions than the formula allows.
//!
//! The formula is `admitted <= a*L + X_crash + X_dual + X_open`, where `a*L` is the algorithm's own bound. Only windows
//! that end with an admission are checked, because any overfull window can be shifted until it does. An admission whose
//! exact time is unknown counts only in windows that contain both its request and its response. A tolerance
//! adds to `L`, and the credit that faults put at risk adds to `X_crash`.

use std::fmt;

use tollgate_limit::{Algorithm, Alignment, Nanos};

use super::{
    allowance::Allowance,
    key_history::{KeyHistory, sum},
    violation::Violation,
};
use crate::history::Answer;

/// A window that exceeds its algorithm's limit, with the excess that P2 allows for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Over {
    key: String,
    from: Nanos,
    to: Nanos,
    admitted: u64,
    most: u64,
    allowance: Allowance,
}

impl Over {
    /// The units above the limit.
    #[must_use]
    pub const fn units(&self) -> u64 {
        self.admitted.saturating_sub(self.most)
    }
}

impl fmt::Display for Over {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (over, most) = (self.units(), self.most);
        let Allowance { crash, dual, open } = self.allowance;
        let bound = self.allowance.sum();
        write!(
            f,
            "{over} over {most} of {}, bound {bound} (crash {crash} + dual {dual} + open {open})",
            self.key
        )
    }
}

/// Reports every window of a key that holds more than the formula allows.
pub(super) fn check(key: &KeyHistory<'_>, violations: &mut Vec<Violation>) {
    visit_windows(key, &mut |window: &Window<'_>, most: u64| {
        // Most windows are explained by the term that is cheapest to compute.
        let certain = window.admissions.iter().copied().filter(|it| !it.degraded);
        if sum(certain) > most
            && let Some(over) = window.over(most, 0)
            && over.units() > over.allowance.sum()
        {
            violations.push(over.into());
        }
    });
}

/// Returns the window of a key that exceeds its algorithm's limit by the most.
pub(super) fn worst(key: &KeyHistory<'_>) -> Option<Over> {
    let mut worst: Option<Over> = None;
    visit_windows(key, &mut |window: &Window<'_>, most: u64| {
        if let Some(over) = window.over(most, worst.as_ref().map_or(0, Over::units)) {
            worst = Some(over);
        }
    });
    worst
}

impl From<Over> for Violation {
    fn from(over: Over) -> Self {
        let Allowance { crash, dual, open } = over.allowance;
        Self::TooMany {
            key: over.key,
            from: over.from,
            to: over.to,
            admitted: over.admitted,
            most: over.most,
            crash,
            dual,
            open,
        }
    }
}

/// Visits each window of a key that may be overfull, together with the algorithm's limit for it.
fn visit_windows(key: &KeyHistory<'_>, visit: &mut dyn FnMut(&Window<'_>, u64)) {
    match key.rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            let limit = rule.limit + key.tolerance;
            let most = match rule.is_classic() {
                true => limit.saturating_mul(2).saturating_sub(1),
                false => limit,
            };
            sliding(key, rule.window.span(), most, visit);
        }
        Algorithm::SlidingLog(rule) => sliding(key, rule.window.span(), rule.limit, visit),
        Algorithm::FixedWindow(rule) => match rule.alignment {
            Alignment::Epoch(window) => {
                fixed(key, window.span(), rule.limit + key.tolerance, visit);
            }
            // Calendar windows are not checked.
            Alignment::Calendar(..) => {}
        },
        Algorithm::TokenBucket(rule) => {
            bucket(
                key,
                rule.burst + key.tolerance,
                (rule.limit, rule.window.span()),
                visit,
            );
        }
        Algorithm::LeakyBucket(rule) => {
            let rate = (rule.limit, rule.window.span());
            bucket(key, rule.capacity(), rate, visit);
        }
        // A permit counts until it is released or expires, like an entry of a log.
        Algorithm::Concurrency(rule) => sliding(key, rule.ttl.span(), rule.limit, visit),
    }
}

/// Visits the window of this length that ends at each admission.
fn sliding(
    key: &KeyHistory<'_>,
    length: Nanos,
    most: u64,
    visit: &mut dyn FnMut(&Window<'_>, u64),
) {
    for (at, last) in key.admissions.iter().enumerate() {
        let to = last.latest();
        let Some(from) = to.as_nanos().checked_sub(length.as_nanos()) else {
            // The window reaches back to the start of the run.
            let window = Window::before(key, at, None, to);
            visit(&window, most);
            continue;
        };
        let window = Window::before(key, at, Some(Nanos::new(from)), to);
        visit(&window, most);
    }
}

/// Visits the windows that are aligned to multiples of their length in Unix time.
fn fixed(key: &KeyHistory<'_>, length: Nanos, most: u64, visit: &mut dyn FnMut(&Window<'_>, u64)) {
    let origin = key.history.terms.unix_origin;
    let number = |at: Nanos| {
        let unix = origin.saturating_add(at).as_nanos();
        unix.checked_div(length.as_nanos()).unwrap_or(0)
    };
    for (at, last) in key.admissions.iter().enumerate() {
        let to = last.latest();
        let start = number(to).saturating_mul(length.as_nanos());
        // `from` is exclusive.
        let from = start.checked_sub(origin.as_nanos().saturating_add(1));
        visit(&Window::before(key, at, from.map(Nanos::new), to), most);
    }
}

/// Visits the intervals that hold more than the burst plus what drained during them.
fn bucket(
    key: &KeyHistory<'_>,
    burst: u64,
    rate: (u64, Nanos),
    visit: &mut dyn FnMut(&Window<'_>, u64),
) {
    let (limit, window) = rate;
    let drained = |span: Nanos| {
        let units = u128::from(limit) * u128::from(span.as_nanos());
        let units = units.div_ceil(u128::from(window.as_nanos().max(1)));
        u64::try_from(units).unwrap_or(u64::MAX)
    };
    for (at, last) in key.admissions.iter().enumerate() {
        let to = last.latest();
        let mut sum = 0_u64;
        for first in key.admissions.iter().take(at.saturating_add(1)).rev() {
            let from = first.earliest();
            sum = sum.saturating_add(first.admitted());
            let most = burst.saturating_add(drained(to.saturating_sub(from)));
            if sum > most {
                let from = from.as_nanos().checked_sub(1).map(Nanos::new);
                visit(&Window::before(key, at, from, to), most);
            }
        }
    }
}

/// The admissions after `from` and up to `to`.
#[derive(Debug)]
pub(super) struct Window<'a> {
    key: &'a KeyHistory<'a>,
    from: Option<Nanos>,
    to: Nanos,
    admissions: Vec<&'a Answer>,
}

impl<'a> Window<'a> {
    /// Collects admissions up to the index `last`. Without `from`, the window starts with the run.
    fn before(key: &'a KeyHistory<'a>, last: usize, from: Option<Nanos>, to: Nanos) -> Self {
        let after = |at: Nanos| from.is_none_or(|from| at > from);
        let up_to = key.admissions.iter().take(last.saturating_add(1));
        let reset = key.reset_by(to);
        let inside = up_to.rev().copied();
        let inside = inside.take_while(|answer| after(answer.latest()));
        let counts = |answer: &&Answer| {
            after(answer.earliest()) && reset.is_none_or(|reset| answer.earliest() > reset)
        };
        Self {
            key,
            from,
            to,
            admissions: inside.filter(counts).collect(),
        }
    }

    /// Describes the window if it exceeds `most` by more than `margin`.
    fn over(&self, most: u64, margin: u64) -> Option<Over> {
        let admitted = sum(self.admissions.iter().copied());
        let threshold = most.saturating_add(margin);
        if admitted <= threshold {
            return None;
        }
        // A window without a start includes adjustments at time zero.
        let from = self.from.unwrap_or(Nanos::ZERO);
        let admitted = admitted.saturating_sub(self.key.refunded(&self.admissions, from, self.to));
        (admitted > threshold).then(|| Over {
            key: self.key.name.to_owned(),
            from,
            to: self.to,
            admitted,
            most,
            allowance: Allowance::of(self.key, &self.admissions, (from, self.to), most),
        })
    }
}
