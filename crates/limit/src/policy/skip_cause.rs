//! Records why a limit skips checks: the attribute that they lack, and a similar one that they have.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::{Limit, Policy};
use crate::request::{Attributes, HEADER, MAX_NAME_LENGTH};

/// One skipped check in this many is examined.
const STRIDE: u64 = 32;
/// The most names of one request that are compared.
const MAX_NAMES: usize = 128;

/// Why a limit has skipped checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkipCause {
    /// The attribute that was missing or invalid.
    pub attribute: String,
    /// A similar name that a caller sent.
    pub similar: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct SkipRecorder {
    cause: Mutex<Option<SkipCause>>,
    /// Whether `cause` describes the limit's current definition.
    is_current: AtomicBool,
    /// The check of an HTTP request has only the attributes that its policy uses, so the next request is asked for
    /// the names of the others.
    wants_names: AtomicBool,
}

// `Tally` is unwind-safe in its public interface, and a panic leaves any cause valid.
impl std::panic::RefUnwindSafe for SkipRecorder {}

impl SkipRecorder {
    pub(super) fn invalidate(&self) {
        self.is_current.store(false, Ordering::Relaxed);
    }
}

impl Limit {
    /// Why the limit skipped a recent check; `None` if it has skipped none.
    #[must_use]
    pub fn skip_cause(&self) -> Option<SkipCause> {
        self.tally().skips.cause.lock().clone()
    }

    /// Counts a check that skips the limit because of `attribute`.
    pub(super) fn record_skip(&self, attribute: &str, sent: &Attributes<'_>) {
        let (tally, recorder) = (self.tally(), &self.tally().skips);
        tally.skip();
        if recorder.is_current.load(Ordering::Relaxed) && !tally.skipped().is_multiple_of(STRIDE) {
            return;
        }
        let mut cause = recorder.cause.lock();
        cause.take_if(|it| it.attribute != attribute);
        let cause = cause.get_or_insert_with(|| SkipCause {
            attribute: attribute.to_owned(),
            similar: None,
        });
        let present = sent.iter().filter(|(_, value)| !value.is_empty());
        self.suggest(cause, present.map(|(name, _)| name));
        recorder.is_current.store(true, Ordering::Relaxed);
        (recorder.wants_names).store(sent.are_proxied(), Ordering::Relaxed);
    }

    /// Keeps the closest name so far.
    fn suggest(&self, cause: &mut SkipCause, names: impl Iterator<Item = impl AsRef<str>>) {
        let wanted = stem(&cause.attribute);
        let mut best = cause.similar.as_ref().and_then(|it| distance(&wanted, it));
        for name in names.take(MAX_NAMES) {
            let name = name.as_ref();
            if name.len() <= MAX_NAME_LENGTH
                && !self.attributes().any(|it| it == name)
                && let Some(distance) = distance(&wanted, name)
                && best.is_none_or(|best| distance < best)
            {
                (best, cause.similar) = (Some(distance), Some(name.to_owned()));
            }
        }
    }
}

impl Policy {
    /// Offers the names of all attributes that an HTTP request could supply. Calls `names` only after a skipped check.
    pub fn offer_names<I: Iterator<Item = String>>(&self, names: impl Fn() -> I) {
        for limit in self.limits() {
            let recorder = &limit.tally().skips;
            if recorder.wants_names.load(Ordering::Relaxed)
                && let Some(cause) = &mut *recorder.cause.lock()
            {
                recorder.wants_names.store(false, Ordering::Relaxed);
                limit.suggest(cause, names());
            }
        }
    }
}

/// A name without its source, case and punctuation: `header.X-Api-Key` becomes `apikey`.
fn stem(name: &str) -> String {
    let name = match name.split_once('.') {
        Some(("header" | "query" | "cookie" | "route", rest)) => rest,
        _ => name,
    };
    let mut stem = name.to_ascii_lowercase();
    if stem.starts_with("x-") || stem.starts_with("x_") {
        stem.remove(0);
    }
    stem.retain(char::is_alphanumeric);
    stem
}

/// The edit distance between a stem and a name, if one looks like a typo or a longer form of the other.
fn distance(wanted: &str, name: &str) -> Option<usize> {
    let stem = stem(name);
    let (short, long) = match wanted.len() < stem.len() {
        true => (wanted, stem.as_str()),
        false => (stem.as_str(), wanted),
    };
    let extra = long.len().abs_diff(short.len());
    if short.len() >= 2 && (long.starts_with(short) || long.ends_with(short)) {
        // Browsers send many headers, and `user-agent` is no form of `user`.
        return (extra <= 4 || !name.starts_with(HEADER)).then_some(extra);
    }
    let typos = (long.len() / 4).min(2);
    let distance = (extra <= typos).then(|| strsim::osa_distance(short, long));
    distance.filter(|it| *it <= typos)
}

#[cfg(test)]
mod tests {
    use super::{distance, stem};

    #[test]
    fn other_spellings_are_similar_and_other_words_are_not() {
        for (wanted, sent, is_similar) in [
            ("api_key", "header.X-Api-Key", true),
            ("api_key", "query.apikey", true),
            ("header.x-api-key", "apiKey", true),
            ("user", "user_id", true),
            ("ip", "client_ip", true),
            ("customer", "cutsomer", true),
            ("user", "header.user-agent", false),
            ("ip", "id", false),
            ("plan", "path", false),
            ("user", "_", false),
        ] {
            let found = distance(&stem(wanted), sent);
            assert_eq!(found.is_some(), is_similar, "{wanted}, {sent}");
        }
    }
}
