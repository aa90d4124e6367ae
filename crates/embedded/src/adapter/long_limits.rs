//! Warns when a change of configuration discards the counts of a limit with a long window, such as a monthly quota.
//!
//! A counter's key depends on its limit's name, key attributes, algorithm and window. After a change to one of these,
//! checks use new, empty counters. To notice that, the node compares the lists of long limits before and after a reload.
//! A node with persistence also saves the list in its data directory, and compares it at the next start.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tollgate_config::DataDir;
use tollgate_limit::{Limit, Nanos, Policies};
use tracing::warn;

use crate::warnings::MEMBERS;

/// Losing the counts of a shorter window is not worth a warning.
const LONG_WINDOW: Nanos = Nanos::from_millis(3_600_000);
/// How long the node's status shows the limits whose counts a start or a reload discarded.
const SHOWN_FOR: Nanos = Nanos::from_millis(3_600_000);

/// The long limits of the loaded configuration. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LongLimits(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    of_policies: BTreeSet<LongLimit>,
    of_envoy: BTreeSet<LongLimit>,
    /// The limits of the previous run that this run started without, and that no reload has brought back.
    discarded_at_start: BTreeSet<LongLimit>,
    shown_until: Nanos,
    /// The same for reloads, each with the time until which it is shown.
    discarded_by_reload: BTreeMap<LongLimit, Nanos>,
    /// The limits that the latest discarding change added. Undoing it drops them on purpose.
    replacements: BTreeSet<LongLimit>,
    /// Where the list is saved; `None` without persistence. The lock is held during a write.
    data: Option<Arc<Mutex<Arc<DataDir>>>>,
}

/// Two equal values use the same counters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct LongLimit {
    name: String,
    /// [`Limit::counters_id`]. Empty for an Envoy rule, whose name already identifies its counters.
    counters_id: String,
}

impl LongLimits {
    /// Takes the limits of a policy file, and warns of those that it discards.
    pub(super) fn replace_policies(&self, now: Nanos, policies: &Policies) {
        let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
        let new = limits.filter_map(|it| LongLimit::of(it)).collect();
        self.replace(now, |state| &mut state.of_policies, new);
    }

    /// Takes the names of Envoy's long rules, and warns of those that are gone.
    pub(crate) fn replace_envoy_rules(&self, now: Nanos, names: BTreeSet<String>) {
        let new = names.into_iter().map(|name| LongLimit {
            name,
            counters_id: String::new(),
        });
        self.replace(now, |state| &mut state.of_envoy, new.collect());
    }

    /// Warns of the limits that the previous run saved in `data` and this run lacks. Call it once all limits are loaded.
    /// A list that is missing or unreadable counts as empty.
    pub(crate) fn compare_with_previous_run(&self, now: Nanos, data: &DataDir) {
        let saved = data.long_limits().unwrap_or_default();
        let previous: BTreeSet<LongLimit> = serde_json::from_str(&saved).unwrap_or_default();
        let mut state = self.0.lock();
        state.shown_until = now.saturating_add(SHOWN_FOR);
        state.discarded_at_start = &previous - &state.all();
        state.replacements = &state.all() - &previous;
        let limits = names(&state.discarded_at_start);
        if !limits.is_empty() {
            warn!(
                ?limits,
                "the start discards the saved counts of limits with a long window"
            );
        }
    }

    /// Saves the list in `data`, now and after each change. It blocks during the write.
    pub(crate) fn save_in(&self, data: Arc<DataDir>) {
        self.0.lock().data = Some(Arc::new(Mutex::new(data)));
        self.save();
    }

    /// A warning for the node's status, if its start discarded saved counts.
    pub(super) fn warning(&self, now: Nanos) -> Option<String> {
        let state = self.0.lock();
        let limits = names(&state.discarded_at_start).join(", ");
        (now < state.shown_until && !limits.is_empty()).then(|| {
            format!(
                "the saved counts of {limits} no longer apply, because the configuration changed \
                 while this node was stopped; undo the change to get them back"
            )
        })
    }

    /// Advice for the node's status, if a reload discarded counts. That may well be intended.
    pub(super) fn advice(&self, now: Nanos) -> Option<String> {
        let state = self.0.lock();
        let shown = state
            .discarded_by_reload
            .iter()
            .filter(|(_, until)| now < **until);
        let mut limits = names(shown.map(|(limit, _)| limit));
        limits.dedup();
        (!limits.is_empty()).then(|| {
            format!(
                "a reload on {MEMBERS} discarded the counts of {}, because it removed the limit \
                 or changed its name, key, algorithm or window; undo the change to get them back",
                limits.join(", ")
            )
        })
    }

    fn replace(
        &self,
        now: Nanos,
        list: fn(&mut State) -> &mut BTreeSet<LongLimit>,
        new: BTreeSet<LongLimit>,
    ) {
        let mut state = self.0.lock();
        let old = std::mem::replace(list(&mut state), new.clone());
        if old == new {
            return;
        }
        state.record_reload(now, &old, &new);
        let limits = names(old.difference(&new));
        if !limits.is_empty() {
            warn!(
                ?limits,
                "the reload discards the counts of limits with a long window"
            );
        }
        drop(state);
        self.save();
    }

    /// Blocks until the list is written, which can take seconds. Reloads have threads of their own.
    fn save(&self) {
        let Some(data) = self.0.lock().data.clone() else {
            return;
        };
        // Lock the directory before reading the list, so that the last write has the newest list.
        let data = data.lock();
        let list = serde_json::to_string(&self.0.lock().all()).unwrap_or_default();
        if let Err(error) = data.set_long_limits(&list) {
            warn!(%error, "cannot save the list of limits with a long window");
        }
    }
}

impl State {
    fn record_reload(&mut self, now: Nanos, old: &BTreeSet<LongLimit>, new: &BTreeSet<LongLimit>) {
        self.discarded_by_reload.retain(|_, until| now < *until);
        let mut discarded = self
            .discarded_at_start
            .iter()
            .chain(self.discarded_by_reload.keys());
        let is_undo = discarded.any(|limit| new.contains(limit));
        self.discarded_at_start.retain(|limit| !new.contains(limit));
        self.discarded_by_reload
            .retain(|limit, _| !new.contains(limit));
        let mut gone = old - new;
        gone.retain(|limit| !(is_undo && self.replacements.contains(limit)));
        if !gone.is_empty() {
            self.replacements = new - old;
        }
        let until = now.saturating_add(SHOWN_FOR);
        self.discarded_by_reload
            .extend(gone.into_iter().map(|limit| (limit, until)));
    }

    fn all(&self) -> BTreeSet<LongLimit> {
        &self.of_policies | &self.of_envoy
    }
}

impl LongLimit {
    /// `None` if the limit's window is short.
    fn of(limit: &Limit) -> Option<Self> {
        let is_long = limit.representative_rule()?.window().span() >= LONG_WINDOW;
        is_long.then(|| Self {
            name: format!("{}/{}", limit.policy(), limit.name()),
            counters_id: format!("{:016x}", limit.counters_id()),
        })
    }
}

fn names<'a>(limits: impl IntoIterator<Item = &'a LongLimit>) -> Vec<&'a str> {
    limits.into_iter().map(|it| it.name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::{LongLimits, Nanos, SHOWN_FOR};

    #[test]
    fn advice_ends_after_an_hour_or_with_the_undo_of_its_own_change() {
        let limits = LongLimits::default();
        let reload = |names: [&str; 2]| {
            limits.replace_envoy_rules(Nanos::ZERO, names.map(str::to_owned).into());
            limits.advice(Nanos::ZERO).unwrap_or_default()
        };
        assert_eq!(reload(["a", "b"]), "");
        assert!(reload(["a2", "b"]).contains("counts of a, because"));
        assert!(reload(["a", "b2"]).contains("counts of b, because"));
        assert_eq!(limits.advice(SHOWN_FOR), None);
        assert_eq!(reload(["a", "b"]), "");
    }
}
