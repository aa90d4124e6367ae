//! What a ledger has found in its records. The totals of different records can be added, so each member sums its own.

use std::{
    collections::{BTreeSet, HashMap},
    mem,
};

use litemap::LiteMap;
use serde::{Deserialize, Serialize};

use super::{
    Key, Sum, Time,
    completeness::{Checkpoint, Completeness},
};

/// The most accounts and replayed events in one of the [parts](Totals::take_sums).
const PART_ITEMS: usize = 256;

#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Totals {
    /// By the key's hash.
    pub(super) accounts: HashMap<String, Account>,
    /// Held back until all records are known.
    pub(super) replayed: Vec<Replayed>,
    pub(super) completeness: Completeness,
    /// The nodes whose usage was summed.
    pub(super) nodes: BTreeSet<String>,
    pub(super) has_events: bool,
    /// The records and checkpoints that were read, including repeated ones.
    pub(super) numbered: u64,
    pub(super) unnumbered: u64,
    pub(super) sums_unnumbered: bool,
    /// A warning about the first record that lies on both sides of a boundary.
    pub(super) straddling: Option<String>,
    /// A warning for each file with lines that were skipped.
    pub(super) skipped: Vec<String>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Account {
    pub(super) key: Key,
    /// The time zone of the key's limit.
    pub(super) zone: Option<String>,
    pub(super) sums: Vec<(Span, Sum)>,
}

/// A start and an exclusive end, in Unix milliseconds.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize,
)]
pub(super) struct Span(pub(super) i64, pub(super) i64);

/// An event that a later process recovered from the journal.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Replayed {
    Record {
        boot: String,
        interval: [i64; 2],
        number: u64,
        dated: Dated,
    },
    Checkpoint {
        node: String,
        time: i64,
        checkpoint: Checkpoint,
    },
}

/// A record with its place in the report.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Dated {
    pub(super) node: Option<String>,
    pub(super) time: i64,
    pub(super) span: Span,
    pub(super) record: Record,
}

/// The `data` of a usage event.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Record {
    pub(super) policy: Option<String>,
    pub(super) limit: String,
    #[serde(default)]
    pub(super) attributes: LiteMap<String, String>,
    pub(super) hash: String,
    pub(super) units: i64,
    pub(super) refused: u64,
    #[serde(default)]
    pub(super) uncounted: u64,
    #[serde(default)]
    uncounted_units: i64,
    pub(super) tier: Option<String>,
    pub(super) time_zone: Option<String>,
    pub(super) period_start: Option<Time>,
    pub(super) period_end: Option<Time>,
    pub(super) until: Option<Time>,
    pub(super) boot: Option<String>,
    pub(super) number: Option<u64>,
    pub(super) checked: Option<Time>,
    pub(super) recovered: Option<[Time; 2]>,
}

impl Totals {
    /// Adds the totals of other records.
    pub fn add(&mut self, other: Self) {
        for (hash, account) in other.accounts {
            self.accounts.entry(hash).or_default().add(account);
        }
        self.replayed.extend(other.replayed);
        self.completeness.add(other.completeness);
        self.nodes.extend(other.nodes);
        self.has_events |= other.has_events;
        self.numbered += other.numbered;
        self.unnumbered += other.unnumbered;
        self.sums_unnumbered |= other.sums_unnumbered;
        self.straddling = self.straddling.take().or(other.straddling);
        self.skipped.extend(other.skipped);
    }

    /// The periods that have a sum.
    pub(super) fn spans(&self) -> BTreeSet<Span> {
        let sums = self.accounts.values().flat_map(|account| &account.sums);
        sums.map(|(span, _)| *span).collect()
    }

    /// Removes all that grows with the number of keys, in small parts.
    pub(super) fn take_sums(&mut self) -> impl Iterator<Item = Self> + use<> {
        let mut accounts = mem::take(&mut self.accounts).into_iter();
        let mut replayed = mem::take(&mut self.replayed).into_iter();
        let parts = std::iter::repeat_with(move || Self {
            accounts: accounts.by_ref().take(PART_ITEMS).collect(),
            replayed: replayed.by_ref().take(PART_ITEMS).collect(),
            ..Self::default()
        });
        parts.take_while(|part| !(part.accounts.is_empty() && part.replayed.is_empty()))
    }
}

impl Account {
    pub(super) fn sum_of(&mut self, span: Span) -> &mut Sum {
        let known = self.sums.iter().rposition(|(known, _)| *known == span);
        let position = known.unwrap_or_else(|| {
            // Most keys have one period.
            self.sums.reserve_exact(1);
            self.sums.push((span, Sum::default()));
            self.sums.len() - 1
        });
        &mut self.sums[position].1
    }

    fn add(&mut self, other: Self) {
        if self.key.policy.is_none() {
            self.key = other.key;
        }
        self.zone = self.zone.take().or(other.zone);
        for (span, sum) in other.sums {
            self.sum_of(span).add(&sum);
        }
    }
}

impl Record {
    pub(super) fn total_units(&self) -> i128 {
        i128::from(self.units) + i128::from(self.uncounted_units)
    }
}
