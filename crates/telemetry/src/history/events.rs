//! A node's most recent events. Each type has its own bounds, so a flood of bans displaces no operator's change.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// One event, with what expiry and erasure need to know of it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Event {
    pub kind: String,
    pub unix_ms: u64,
    pub attributes: Vec<(String, String)>,
    pub json: String,
}

impl Event {
    /// The type of an operator's change.
    pub const AUDIT: &str = "tollgate.audit";

    /// The most events of a type that are listed.
    pub fn max_count(kind: &str) -> usize {
        if kind == Self::AUDIT { 1_000 } else { 100 }
    }

    /// All five types together fit a frame.
    fn max_bytes(kind: &str) -> usize {
        if kind == Self::AUDIT {
            480 << 10
        } else {
            128 << 10
        }
    }
}

/// The events are numbered from 1, so that each is saved and restored once.
#[derive(Debug, Default)]
pub(super) struct RecentEvents {
    lists: BTreeMap<String, List>,
    last_number: u64,
    saved_number: u64,
}

#[derive(Debug, Default)]
struct List {
    events: VecDeque<(u64, Event)>,
    bytes: usize,
}

impl RecentEvents {
    pub(super) fn push(&mut self, event: Event) {
        self.last_number += 1;
        let (max_count, max_bytes) = (Event::max_count(&event.kind), Event::max_bytes(&event.kind));
        let list = self.lists.entry(event.kind.clone()).or_default();
        list.bytes += event.json.len();
        list.events.push_back((self.last_number, event));
        while (list.events.len() > max_count || list.bytes > max_bytes)
            && let Some((_, oldest)) = list.events.pop_front()
        {
            list.bytes -= oldest.json.len();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    pub(super) fn to_json(&self) -> String {
        let events = Vec::from_iter(self.iter().map(|(_, event)| event.json.as_str()));
        format!("[{}]", events.join(","))
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&Event) -> bool) {
        for List { events, bytes } in self.lists.values_mut() {
            events.retain(|(_, event)| is_kept(event));
            *bytes = events.iter().map(|(_, event)| event.json.len()).sum();
        }
    }

    pub(super) fn take_changes(&mut self, is_snapshot: bool) -> Option<Vec<(u64, Event)>> {
        let saved = std::mem::replace(&mut self.saved_number, self.last_number);
        let saved = if is_snapshot { 0 } else { saved };
        (saved < self.last_number).then(|| {
            let mut new = Vec::from_iter(self.iter().filter(|it| it.0 > saved).cloned());
            new.sort_unstable_by_key(|(number, _)| *number);
            new
        })
    }

    pub(super) fn restore(&mut self, events: Vec<(u64, Event)>) {
        for (number, event) in events {
            if number > self.last_number {
                self.last_number = number - 1;
                self.push(event);
            }
        }
    }

    fn iter(&self) -> impl Iterator<Item = &(u64, Event)> {
        self.lists.values().flat_map(|list| &list.events)
    }
}
