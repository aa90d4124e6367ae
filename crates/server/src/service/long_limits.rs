//! Reports the quotas and bans that a change of configuration has discarded.
//!
//! A reload compares the limits as `tollgate policies diff` does. A start has only the list of quotas that the previous
//! run saved in the data directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tollgate_api::{LimitChange, LimitOutline};
use tollgate_config::DataDir;
use tollgate_limit::{Nanos, Policies};
use tollgate_wire::peer::health::{Finding, MEMBERS, WarningKind};
use tracing::{info, warn};

use crate::background_writer::BackgroundWriter;

/// The most harmless changes that one reload logs.
const MAX_LOGGED: usize = 100;
/// How long the node's status shows the limits whose counts a start or a reload discarded.
const SHOWN_FOR: Nanos = Nanos::from_millis(3_600_000);

/// The long limits of the loaded configuration.
#[derive(Debug, Default)]
pub(crate) struct LongLimits(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    of_policies: Loaded,
    of_envoy: Loaded,
    /// The limits of the previous run that this run started without, and that no reload has brought back.
    discarded_at_start: BTreeSet<LongLimit>,
    shown_until: Nanos,
    /// The limits whose state a reload has discarded, by name, each with the time until which it is shown.
    discarded_by_reload: BTreeMap<String, (LimitOutline, Nanos)>,
    /// The limits that the latest discarding change added or restarted. Undoing it drops them on purpose.
    replacements: BTreeSet<String>,
    /// Where the list is saved; `None` without persistence.
    data: Option<Arc<DataDir>>,
    writer: BackgroundWriter,
}

#[derive(Debug, Default)]
struct Loaded {
    outlines: Vec<LimitOutline>,
    quotas: BTreeSet<LongLimit>,
}

/// Two equal values use the same counters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct LongLimit {
    name: String,
    /// [`Limit::counters_id`](tollgate_limit::Limit::counters_id). Empty for an Envoy rule, whose name already identifies its counters.
    counters_id: String,
}

impl LongLimits {
    pub(super) fn new(policies: &Policies) -> Self {
        Self(Mutex::new(State {
            of_policies: Loaded::of(policies),
            ..State::default()
        }))
    }

    /// Takes the limits of a policy file, and logs their changes.
    pub(super) fn replace_policies(&self, now: Nanos, policies: &Policies) {
        let changes = self.replace(now, |state| &mut state.of_policies, Loaded::of(policies));
        for change in changes.iter().filter(|it| !it.loses_state).take(MAX_LOGGED) {
            info!(%change, "the reload changes a limit");
        }
    }

    /// Takes the names of Envoy's long rules, and warns of those that are gone.
    pub(crate) fn replace_envoy_rules(&self, now: Nanos, names: BTreeSet<String>) {
        let outlines = names.iter().cloned().map(LimitOutline::of_quota).collect();
        let quotas = names.into_iter().map(|name| LongLimit {
            name,
            counters_id: String::new(),
        });
        let quotas = quotas.collect();
        self.replace(
            now,
            |state| &mut state.of_envoy,
            Loaded { outlines, quotas },
        );
    }

    /// Warns of the limits that the previous run saved in `data` and this run lacks. Call it once all limits are loaded.
    /// A list that is missing or unreadable counts as empty.
    pub(crate) fn compare_with_previous_run(&self, now: Nanos, data: &DataDir) {
        let saved = data.long_limits().unwrap_or_default();
        let previous: BTreeSet<LongLimit> = serde_json::from_str(&saved).unwrap_or_default();
        let mut state = self.0.lock();
        state.shown_until = now.saturating_add(SHOWN_FOR);
        state.discarded_at_start = &previous - &state.all();
        let added = &state.all() - &previous;
        state.replacements = added.into_iter().map(|limit| limit.name).collect();
        let limits = names(&state.discarded_at_start);
        if !limits.is_empty() {
            warn!(
                ?limits,
                "the start discards the saved counts of limits with a long window"
            );
        }
    }

    /// Saves the list in `data`, now and after each change.
    pub(crate) fn save_in(&self, data: Arc<DataDir>) {
        self.0.lock().data = Some(data);
        self.save();
    }

    /// Completes when the latest list is written.
    pub(super) fn saved(&self) -> impl Future<Output = ()> + use<> {
        self.0.lock().writer.finished()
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

    /// Advice for the node's status, if a reload discarded counts or bans. That may well be intended.
    pub(super) fn advice(&self, now: Nanos) -> Option<Finding> {
        let state = self.0.lock();
        let shown = state
            .discarded_by_reload
            .values()
            .filter(|(_, until)| now < *until);
        let losses = shown.filter_map(|(old, _)| state.loss_of(old));
        let losses = Vec::from_iter(losses.map(|change| change.to_string())).join("; ");
        (!losses.is_empty()).then(|| {
            WarningKind::CountsDiscarded.finding(format!(
                "a reload on {MEMBERS} discarded counts or bans, which return if you undo it: {losses}"
            ))
        })
    }

    fn replace(
        &self,
        now: Nanos,
        list: fn(&mut State) -> &mut Loaded,
        new: Loaded,
    ) -> Vec<LimitChange> {
        let mut state = self.0.lock();
        let changes = LimitChange::between(&list(&mut state).outlines, &new.outlines);
        let old = std::mem::replace(list(&mut state), new);
        let has_other_quotas = old.quotas != list(&mut state).quotas;
        state.record_reload(now, old.outlines, &changes);
        drop(state);
        for change in changes.iter().filter(|it| it.loses_state) {
            warn!(
                %change,
                "the reload discards counts or bans; undo the change to get back what has not \
                 expired"
            );
        }
        if has_other_quotas {
            self.save();
        }
        changes
    }

    fn save(&self) {
        // The lock is held until the write is queued, so that the last write has the newest list.
        let state = self.0.lock();
        let Some(data) = state.data.clone() else {
            return;
        };
        let list = serde_json::to_string(&state.all()).unwrap_or_default();
        state.writer.submit(move || {
            if let Err(error) = data.set_long_limits(&list) {
                warn!(
                    %error,
                    "cannot save the list of limits with a long window; make data_dir writable"
                );
            }
        });
    }
}

impl State {
    fn record_reload(&mut self, now: Nanos, old: Vec<LimitOutline>, changes: &[LimitChange]) {
        let mut discarded = std::mem::take(&mut self.discarded_by_reload);
        discarded.retain(|_, (_, until)| now < *until);
        let before = discarded.len() + self.discarded_at_start.len();
        discarded.retain(|_, (limit, _)| self.loss_of(limit).is_some());
        self.discarded_at_start = &self.discarded_at_start - &self.all();
        let is_undo = discarded.len() + self.discarded_at_start.len() < before;
        let losses = changes
            .iter()
            .filter(|it| it.loses_state)
            .map(|it| &it.limit);
        let lost =
            BTreeSet::from_iter(losses.filter(|it| !(is_undo && self.replacements.contains(*it))));
        if !lost.is_empty() {
            let replacements = changes
                .iter()
                .filter(|it| it.loses_state || it.counts.is_none());
            self.replacements = replacements.map(|it| it.limit.clone()).collect();
        }
        let until = now.saturating_add(SHOWN_FOR);
        for limit in old.into_iter().filter(|limit| lost.contains(&limit.name)) {
            discarded
                .entry(limit.name.clone())
                .or_insert((limit, until))
                .1 = until;
        }
        self.discarded_by_reload = discarded;
    }

    /// The change from `old` to the loaded limit of its name, if that loses state.
    fn loss_of(&self, old: &LimitOutline) -> Option<LimitChange> {
        let mut loaded = self
            .of_policies
            .outlines
            .iter()
            .chain(&self.of_envoy.outlines);
        let change = old.change_to(loaded.find(|limit| limit.name == old.name));
        change.filter(|change| change.loses_state)
    }

    fn all(&self) -> BTreeSet<LongLimit> {
        &self.of_policies.quotas | &self.of_envoy.quotas
    }
}

impl Loaded {
    fn of(policies: &Policies) -> Self {
        let outlines = LimitOutline::all_of(policies);
        let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
        let quotas = limits
            .zip(&outlines)
            .filter(|(_, outline)| outline.is_quota);
        let quotas = quotas.map(|(limit, outline)| LongLimit {
            name: outline.name.clone(),
            counters_id: format!("{:016x}", limit.counters_id()),
        });
        let quotas = quotas.collect();
        Self { outlines, quotas }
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
            let advice = limits.advice(Nanos::ZERO);
            advice.map(|finding| finding.text).unwrap_or_default()
        };
        assert_eq!(reload(["a", "b"]), "");
        assert!(reload(["a2", "b"]).ends_with("undo it: a: counts end (removed)"));
        assert!(reload(["a", "b2"]).ends_with("undo it: b: counts end (removed)"));
        assert_eq!(limits.advice(SHOWN_FOR), None);
        assert_eq!(reload(["a", "b"]), "");
    }
}
