//! The history of one node: the checks that it refused, the bans that it met, and its recent events.
//!
//! All of it is in memory, within fixed bounds, so a look-up reads no file. The node saves it as [`Record`]s. Times are
//! Unix milliseconds, because they must outlast the process.

mod bans;
mod block;
mod events;
mod look_up;
mod refusals;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, mem};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tollgate_limit::{
    Attributes, Enforcement, KeyAttributes, LimitCheck, Nanos, Outcome, RefusalCause,
};
use tollgate_wire::peer::history::{Coverage, Erasure, HistoryQuery, HistoryReply, Membership};

use self::{
    bans::Ban,
    block::{BlockChanges, Cell, Counters, HOUR_MS, Key, Value, stored_text},
    events::RecentEvents,
    refusals::Refusals,
};
pub use self::{bans::BannedKeys, events::Event};

/// The longest that a refusal waits to be saved. Other changes are saved at the next opportunity.
const REFUSAL_DELAY_MS: u64 = 5_000;
/// The most members that are remembered after they have left.
const MAX_DEPARTED: usize = 256;
const MAX_CRASHES: usize = 16;

#[derive(Debug)]
pub struct History {
    /// Zero turns the history of refusals off.
    retention_ms: u64,
    refusals: Mutex<Refusals>,
    bans: BannedKeys,
    /// A separate list, so that a trial cannot crowd out the real bans.
    shadow_bans: BannedKeys,
    events: Mutex<RecentEvents>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct State {
    coverage: Coverage,
    has_changes: bool,
    /// Whether something was removed that the saved records still have.
    needs_snapshot: bool,
    /// Whether the restored records lack the last one of their process.
    has_crashed: bool,
    erasures: u64,
    /// How many of those have reached the disk; `None` if the history is only in memory.
    saved_erasures: Option<u64>,
    expired_hour: u64,
    refusals_saved_ms: u64,
}

/// A part of the saved history. Applying one twice changes nothing. Its serde form is a stored format.
#[derive(Debug, Deserialize, Serialize)]
#[serde(transparent)]
pub struct Record(Content);

#[derive(Debug, Deserialize, Serialize)]
enum Content {
    Coverage(Coverage),
    Refusals(BlockChanges),
    Bans(Vec<Ban>),
    ShadowBans(Vec<Ban>),
    Events(Vec<(u64, Event)>),
    Stopped,
}

/// What a call of [`History::save`] covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Save {
    /// The changes that are due.
    Due,
    /// Everything, so that earlier records can be deleted.
    Snapshot,
    /// All changes, and a mark that the process has lost none.
    Last,
}

impl History {
    pub const DEFAULT_RETENTION: Nanos = Nanos::from_millis(7 * 24 * HOUR_MS);

    pub fn new(retention: Nanos, unix_ms: u64) -> Self {
        let mut state = State::default();
        state.coverage.started_ms = unix_ms;
        Self {
            retention_ms: retention.ceil_millis(),
            refusals: Mutex::default(),
            bans: BannedKeys::default(),
            shadow_bans: BannedKeys::default(),
            events: Mutex::default(),
            state: Mutex::new(state),
        }
    }

    pub const fn is_on(&self) -> bool {
        self.retention_ms > 0
    }

    pub const fn bans(&self, enforcement: Enforcement) -> &BannedKeys {
        match enforcement {
            Enforcement::Enforced => &self.bans,
            Enforcement::Shadow => &self.shadow_bans,
        }
    }

    /// Records one limit's refusal of a check. Returns whether it is the first of its kind in this minute.
    #[inline]
    pub fn add_refusal(
        &self,
        unix_ms: u64,
        check: &LimitCheck,
        keys: &KeyAttributes,
        attributes: &Attributes<'_>,
    ) -> bool {
        let Outcome::Refuse(reason) = check.verdict.outcome else {
            return false;
        };
        let reason = match check.is_block() {
            true => "blocked",
            false => (check.refusal_cause()).map_or_else(|| reason.as_str(), RefusalCause::as_str),
        };
        let mut key = Key {
            hour: unix_ms / HOUR_MS,
            policy: check.policy(),
            limit: check.limit.name(),
            reason,
            values: keys.values(attributes).map(Value::from).collect(),
        };
        let counters = Counters(check.key.low(), check.refusal_key().low());
        let display = |name: &str, value: &str| keys.display(name, value);
        let mut refusals = self.refusals.lock();
        refusals.add(&mut key, counters, Cell::of_one(unix_ms), &display)
    }

    pub fn add_event(&self, event: Event) {
        self.events.lock().push(event);
    }

    /// The recent events, as a JSON array.
    pub fn events(&self) -> String {
        self.events.lock().to_json()
    }

    /// Takes the names of the other members.
    pub fn handle_members(&self, unix_ms: u64, current: &BTreeSet<String>) {
        let state = &mut *self.state.lock();
        let members = &mut state.coverage.members;
        let before = members.clone();
        for name in current {
            members.entry(name.clone()).or_insert(Membership {
                joined_ms: unix_ms,
                left_ms: None,
            });
        }
        for (name, member) in &mut *members {
            member.left_ms = (!current.contains(name)).then(|| member.left_ms.unwrap_or(unix_ms));
        }
        let departed = members.iter();
        let departed = departed.filter_map(|(name, member)| Some((member.left_ms?, name.clone())));
        for (_, name) in BTreeSet::from_iter(departed)
            .iter()
            .rev()
            .skip(MAX_DEPARTED)
        {
            members.remove(name);
        }
        state.has_changes |= *members != before;
    }

    /// `None` if the history is off.
    pub fn look_up(&self, unix_ms: u64, query: &HistoryQuery) -> Option<HistoryReply> {
        if !self.is_on() {
            return None;
        }
        let mut coverage = self.coverage();
        let oldest_ms = unix_ms.saturating_sub(self.retention_ms);
        coverage.dropped_until_ms = coverage.dropped_until_ms.max(oldest_ms);
        let since_ms = query.since_ms.max(oldest_ms);
        let mut reply = look_up::list(&self.refusals, since_ms, &query.filters);
        let counters = self.counters(unix_ms, &BTreeSet::from_iter(query.counters.clone()));
        reply.counters = counters;
        reply.coverage = coverage;
        Some(reply)
    }

    /// The refusals of the last hour, for those of these counters or tenants' parts that have any.
    pub(crate) fn counters(&self, unix_ms: u64, wanted: &BTreeSet<u64>) -> look_up::ByCounter {
        look_up::sum(
            &self.refusals.lock(),
            unix_ms.saturating_sub(HOUR_MS),
            wanted,
        )
    }

    /// Removes everything that has one of these values.
    pub fn erase(&self, values: &[(String, String)]) -> Erasure {
        let removed = std::cell::Cell::new(0);
        if !values.is_empty() {
            let is_erased = |name: &str, value: &str| {
                let mut same_name = values.iter().filter(|(erased, _)| erased == name);
                same_name.any(|(_, erased)| stored_text(erased) == stored_text(value))
            };
            removed.set(self.refusals.lock().erase(&is_erased));
            let is_kept = |pairs: &[(String, String)]| {
                let is_kept = pairs.iter().all(|(name, value)| !is_erased(name, value));
                removed.update(|count| count + usize::from(!is_kept));
                is_kept
            };
            self.events.lock().retain(|it| is_kept(&it.attributes));
            for bans in [&self.bans, &self.shadow_bans] {
                bans.retain(|ban| is_kept(&ban.attributes));
            }
        }
        let mut state = self.state.lock();
        // Even if memory had nothing, the records may have what was displaced from it.
        state.erasures += u64::from(!values.is_empty());
        state.needs_snapshot |= !values.is_empty();
        Erasure {
            removed: removed.get() as u64,
            is_saved: state
                .saved_erasures
                .is_none_or(|saved| saved == state.erasures),
        }
    }

    /// Removes what is too old, once an hour.
    pub fn expire(&self, unix_ms: u64) {
        let state = &mut *self.state.lock();
        let hour = unix_ms / HOUR_MS;
        if mem::replace(&mut state.expired_hour, hour) == hour || !self.is_on() {
            return;
        }
        let oldest_ms = unix_ms.saturating_sub(self.retention_ms);
        let (mut refusals, mut events) = (self.refusals.lock(), self.events.lock());
        // The records may also hold what has merely been displaced from memory.
        state.needs_snapshot |= refusals.blocks().next().is_some() || !events.is_empty();
        refusals.drop_before(oldest_ms / HOUR_MS);
        events.retain(|event| event.unix_ms >= oldest_ms);
        for bans in [&self.bans, &self.shadow_bans] {
            state.needs_snapshot |= bans.retain(|ban| ban.end_ms > unix_ms);
        }
        let Coverage {
            crashes_ms,
            members,
            ..
        } = &mut state.coverage;
        crashes_ms.retain(|time| *time >= oldest_ms);
        members.retain(|_, member| member.left_ms.is_none_or(|time| time >= oldest_ms));
    }

    fn coverage(&self) -> Coverage {
        let mut coverage = self.state.lock().coverage.clone();
        let dropped_until_ms = self.refusals.lock().first_hour() * HOUR_MS;
        coverage.dropped_until_ms = coverage.dropped_until_ms.max(dropped_until_ms);
        coverage
    }
}

/// Saving and restoring.
impl History {
    /// Whether the saved records have something that was removed since. Only one call returns `true`.
    pub fn take_removals(&self) -> bool {
        mem::take(&mut self.state.lock().needs_snapshot) | self.refusals.lock().take_removals()
    }

    /// Runs `snapshot`, which must replace all saved records. The erasures so far then count as saved.
    pub fn replace_records<E>(&self, snapshot: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let erasures = self.state.lock().erasures;
        snapshot()?;
        self.state.lock().saved_erasures = Some(erasures);
        Ok(())
    }

    /// Passes records to `write`, and holds no lock meanwhile. After an error, only a snapshot is complete.
    pub fn save<E>(
        &self,
        unix_ms: u64,
        save: Save,
        mut write: impl FnMut(&Record) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut write = |content| write(&Record(content));
        let is_snapshot = save == Save::Snapshot;
        let mut state = self.state.lock();
        let has_changes = mem::take(&mut state.has_changes);
        let is_due =
            save != Save::Due || unix_ms.abs_diff(state.refusals_saved_ms) >= REFUSAL_DELAY_MS;
        if is_due {
            state.refusals_saved_ms = unix_ms;
        }
        drop(state);
        if has_changes || is_snapshot {
            write(Content::Coverage(self.coverage()))?;
        }
        let bans = self.bans.take_changes(is_snapshot).map(Content::Bans);
        let shadow_bans = self.shadow_bans.take_changes(is_snapshot);
        let events = self.events.lock().take_changes(is_snapshot);
        let others = [
            bans,
            shadow_bans.map(Content::ShadowBans),
            events.map(Content::Events),
        ];
        others.into_iter().flatten().try_for_each(&mut write)?;
        let blocks = is_due.then(|| self.refusals.lock().unsaved_blocks(is_snapshot));
        for id in blocks.into_iter().flatten() {
            let changes = self.refusals.lock().take_changes(id, is_snapshot);
            changes.map(Content::Refusals).map_or(Ok(()), &mut write)?;
        }
        match save {
            Save::Last => write(Content::Stopped),
            Save::Due | Save::Snapshot => Ok(()),
        }
    }

    /// Applies a record of an earlier process. [`Self::finish_restore`] must follow the last one.
    pub fn restore(&self, Record(content): Record) {
        let mut state = self.state.lock();
        state.has_crashed = !matches!(content, Content::Stopped);
        match content {
            Content::Coverage(coverage) => state.coverage = coverage,
            Content::Refusals(changes) => self.refusals.lock().restore(changes),
            Content::Bans(bans) => self.bans.restore(bans),
            Content::ShadowBans(bans) => self.shadow_bans.restore(bans),
            Content::Events(events) => self.events.lock().restore(events),
            Content::Stopped => {}
        }
    }

    /// Notes what the restored records lack.
    pub fn finish_restore(&self, unix_ms: u64, is_intact: bool) {
        let mut state = self.state.lock();
        state.saved_erasures = Some(0);
        if !is_intact {
            state.coverage.dropped_until_ms = unix_ms;
        } else if state.has_crashed {
            let crashes = &mut state.coverage.crashes_ms;
            crashes.drain(..crashes.len().saturating_sub(MAX_CRASHES - 1));
            crashes.push(unix_ms);
        }
        drop(state);
        self.handle_members(unix_ms, &BTreeSet::new());
        self.expire(unix_ms);
        self.refusals.lock().fit();
    }
}
